import { expect, test } from "@playwright/test";
import { findByName, parseVmCommand } from "./vm-commands";

const LABELS = ["Start", "Shut down", "Power off", "Take snapshot", "Move to folder", "Delete"];

test("a command is an action followed by a name", () => {
  const parse = (search: string) => parseVmCommand(search, LABELS);
  expect(parse("Power  off Web 01")).toEqual({ labels: ["Power off"], name: "web 01" });
  expect(parse("snap db")).toEqual({ labels: ["Take snapshot"], name: "db" });
  expect(parse("shut down")).toEqual({ labels: ["Shut down"], name: "" });
  expect(parse("start start")).toEqual({ labels: ["Start"], name: "start" });
  expect(parse("stop app")).toEqual({ labels: ["Shut down"], name: "app" });
  expect(parse("power on app")).toEqual({ labels: ["Start"], name: "app" });
  expect(parse("web")).toBeUndefined();
  expect(parse("")).toBeUndefined();
});

test("a whole name excludes the VMs whose names contain it", () => {
  const vms = [{ name: "web-10" }, { name: "Web-1" }, { name: "db" }];
  expect(findByName(vms, "web-1")).toEqual([{ name: "Web-1" }]);
  expect(findByName(vms, "web")).toHaveLength(2);
});
