import { expect, test } from "@playwright/test";
import { canonicalAddress } from "./addresses";
import { toCsv } from "./csv";

test("usual spellings of an address are equal", () => {
  for (const [expected, spellings] of Object.entries({
    "52:4c:51:0a:0b:ff": "52-4C-51-0A-0B-FF,524c.510a.0bff,524C510A0BFF,52:4c:51:a:b:ff",
    "52:4c:51": "52-4C-51,524c51, 52 4c 51 ",
    "10.0.0.7": "010.000.000.007,10.0.0.7/24,::ffff:10.0.0.7",
    "2001:db8::1": "[2001:DB8:0:0:0:0:0:0001]:22,2001:db8::1%eth0",
  }))
    for (const text of spellings.split(",")) expect(canonicalAddress(text), text).toBe(expected);
  expect(["web-1", ""].map(canonicalAddress)).toEqual([undefined, undefined]);
});

test("a formula stays text in a CSV file, and a number stays a number", () => {
  expect(toCsv([["=1+1", " @x", "a;=1", 'say "hi"\n-1', -1, undefined]])).toBe(
    `\uFEFF"'=1+1","' @x","a;'=1","say ""hi""\n'-1",-1,\r\n`,
  );
});
