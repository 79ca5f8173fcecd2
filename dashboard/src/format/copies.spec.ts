import { expect, test } from "@playwright/test";
import { describeCopy, volumeProgress } from "./copies";
import { MIB } from "./units";

test("a volume's copy has an ETA only while it advances", () => {
  const describe = (copied_bytes: number, halted: boolean) => {
    const copy = { copied_bytes, bytes_per_second: MIB, halted };
    const progress = volumeProgress({ size: 1024, copy });
    return progress && describeCopy(progress);
  };
  expect(describe(256 * MIB, false)).toBe("25% of 1 GiB, 1 MiB/s, 12 min left");
  expect(describe(1024 * MIB - 1, true)).toBe("99% of 1 GiB");
  expect(volumeProgress({ size: 1024 })).toBeUndefined();
});
