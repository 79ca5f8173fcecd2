import { expect, test } from "@playwright/test";
import { RequestError } from "~/api/errors";
import type { ErrorCode } from "~/api/generated/schema";
import { placeError } from "./field-errors";

const CONTROLS = [
  { name: "name", type: "text", value: "web", dataset: {} },
  { name: "subnet", type: "text", value: "10.0.0.0/33", dataset: {} },
  { name: "size", type: "number", value: "99999", dataset: { scale: "1024" } },
  { name: "shares", type: "number", value: "0", dataset: {} },
  { name: "shares", type: "number", value: "1", dataset: {} },
];

function place(code: ErrorCode, message: string) {
  const placed = placeError(new RequestError({ code, message, hint: "" }), CONTROLS);
  return placed && `${placed.control.name}: ${placed.text}`;
}

test("an error goes to the field that it names, in that field's unit", () => {
  expect(place("invalid", "`disks[0].size` must be 1024 to 67108864 MiB, not 102398976")).toBe(
    "size: Must be 1 to 65536.",
  );
  expect(place("exists", "VM `web` already exists")).toBe("name: VM “web” already exists.");
  expect(place("invalid", "invalid subnet `10.0.0.0/33`: too long")).toMatch(/^subnet: /);
});

test("an error that fits no field, or several, stays with the form", () => {
  expect(place("invalid", "VM `web` has no disk")).toBeUndefined();
  expect(place("invalid", "`cpu.shares` must be 1 to 9, not 0")).toBeUndefined();
});
