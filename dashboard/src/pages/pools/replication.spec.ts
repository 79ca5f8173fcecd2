import { expect, test } from "@playwright/test";
import type { PoolDisk } from "~/api/generated/schema";
import { describeTolerance, groupByHost } from "./replication";

test("disks are grouped by host ID, in natural order", () => {
  const disks = [
    { host: "c", host_name: "node10", disk: "d1" },
    { host: "a", host_name: "node2", disk: "d10" },
    { host: "b", host_name: "node2", disk: "d3" },
    { host: "a", host_name: "node2", disk: "d2" },
  ] as PoolDisk[];
  expect(groupByHost(disks).map(({ host, disks }) => [host, ...disks.map((d) => d.disk)])).toEqual([
    ["a", "d2", "d10"],
    ["b", "d3"],
    ["c", "d1"],
  ]);
});

test("tolerated failures are counted in the pool's failure domain", () => {
  expect(describeTolerance({ failure_domain: "zone", failures_tolerated: 1 })).toBe("1 zone");
  expect(describeTolerance({ failure_domain: "host", failures_tolerated: 0 })).toBe("None");
});
