import { expect, test } from "@playwright/test";
import type { HostDisk, PoolDisk } from "~/api/generated/schema";
import { candidatesOf, spareDisks, toChoices, whyIncomplete } from "./pool-disk-choice";

const host = { id: "h1", name: "alpha" };
const MINIMUM = 4 * 1024 ** 3;

function disk(name: string, changes: Partial<HostDisk["disk"]> = {}): HostDisk {
  const hardware = { name, size_bytes: MINIMUM, model: "", serial: name, removable: false };
  return { id: `id-${name}`, disk: { ...hardware, content: "blank", blank: true, ...changes } };
}

test("only blank, fixed and usable disks outside the pool are preselected", () => {
  const members = [
    { host: "h1", disk: "id-member" },
    { host: "h2", disk: "id-spare" },
  ] as PoolDisk[];
  const disks = [
    disk("spare"),
    disk("member"),
    disk("usb", { removable: true }),
    disk("data", { blank: false }),
    disk("small", { size_bytes: MINIMUM - 1 }),
    { ...disk("anonymous"), id: null },
    { ...disk("boot"), unusable: "the host boots from it" },
  ];
  const candidates = candidatesOf(host, disks, members);
  expect(spareDisks(candidates).map(({ id }) => id)).toEqual(["id-spare"]);
  expect(candidates.map(({ disk, whyNot }) => [disk.name, whyNot])).toEqual([
    ["spare", undefined],
    ["usb", undefined],
    ["data", undefined],
    ["small", "Smaller than 4 GiB."],
    ["anonymous", "The disk has no serial number or WWID."],
    ["boot", "The host boots from it."],
  ]);
});

test("consent covers one disk with the contents that the user saw", () => {
  const holding = (content: string, on = host) =>
    candidatesOf(on, [disk("sda"), disk("sdb", { blank: false, content })], []);
  const seen = holding("XFS file system");
  const consents = seen.map(({ key }) => key);
  const erased = (chosen: typeof seen) => toChoices(chosen, consents).map(({ erase }) => erase);

  expect(whyIncomplete([], [])).toBe("Select disks first.");
  expect(whyIncomplete(seen, [])).toBe("Confirm that sdb on alpha may be erased.");
  expect(whyIncomplete(seen, consents)).toBeUndefined();
  expect(erased(seen)).toEqual([false, true]);
  expect(erased(holding("ext4 file system"))).toEqual([false, false]);
  expect(erased(holding("XFS file system", { id: "h2", name: "beta" }))).toEqual([false, false]);
});
