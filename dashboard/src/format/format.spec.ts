import { expect, test } from "@playwright/test";
import { taskLabel } from "./labels";
import { freeDiskName, sentence, toObjectName } from "./text";
import { formatDuration, formatRelative } from "./time";
import { formatBytes } from "./units";

test("sizes use binary units", () => {
  expect([0, 1023, 1536, 2 ** 30, 2 ** 60].map(formatBytes)).toEqual([
    "0 B",
    "1023 B",
    "1.5 KiB",
    "1 GiB",
    "1024 PiB",
  ]);
});

test("times use the largest unit that fits", () => {
  expect([12, 1500, 61_000].map(formatDuration)).toEqual(["12 ms", "1.5 s", "1 min 1 s"]);
  expect([5000, -120_000, 86_400_000].map((at) => formatRelative(at, 0))).toEqual([
    "just now",
    "2 minutes ago",
    "in 1 day",
  ]);
});

test("API text becomes readable", () => {
  expect(["host `a` is down", "Done.", ""].map(sentence)).toEqual([
    "Host “a” is down.",
    "Done.",
    "",
  ]);
  expect([taskLabel("vm_nic_add"), taskLabel("vm_start")]).toEqual(["Add NIC", "Start VM"]);
});

test("API text loses its field paths, flags, routes and needless commands", () => {
  for (const [text, shown] of Object.entries({
    "`size_bytes` must be 1 to 70368744177664, not 0": "Size must be 1 B to 64 TiB, not 0 B.",
    "`options.mtu` must be 1280 to 9000, not 5": "MTU: must be 1280 to 9000, not 5.",
    "choose another address, or omit `mac`": "Choose another address, or leave “MAC” empty.",
    "a run includes it only if `--vm` names it":
      "A run includes it only if the VM selection names it.",
    "wait, or use `--force`": "Wait, or use the option “Force”.",
    "choose `--anti-spoofing on`, or `off`": "Choose anti-spoofing “on”, or “off”.",
    "add the disks to that pool with `lqx pool add-disk`": "Add the disks to that pool.",
    "restore power; `lqx ups list` shows the remaining runtime": "Restore power.",
    "see /api/v1/openapi.json for the request format": "",
    "raise the limit with `lqx vm nic limit`": "Raise the limit with “lqx vm nic limit”.",
  }))
    expect.soft(sentence(text)).toBe(shown);
});

test("suggested names are valid and unused", () => {
  expect(toObjectName("_büro [1].iso~")).toBe("büro -1-.iso");
  expect(freeDiskName("web", [{ name: "WEB-disk0" }])).toBe("web-disk1");
  expect(freeDiskName("x".repeat(63), []).length).toBeLessThanOrEqual(63);
});
