import { expect, test } from "@playwright/test";
import { mergeEdits } from "./merge";

type Fields = Record<string, unknown>;

const merge = (before: Fields, theirs: Fields, mine: Fields) =>
  mergeEdits({ before, theirs, unedited: before, mine });

test("changes to different values are both kept", () => {
  const quota = (vcpus: number, memory?: number) => ({ quota: { vcpus, memory } });
  expect(merge(quota(1), quota(1, 512), quota(2))).toEqual({
    merged: quota(2, 512),
    conflicts: [],
  });
  expect(merge(quota(1, 512), quota(1), quota(2, 512)).merged).toEqual(quota(2));
});

test("additions to a list and removals from it are both kept", () => {
  const [before, theirs, mine] = [["view", "delete"], ["view"], ["view", "delete", "console"]];
  expect(merge({ it: before }, { it: theirs }, { it: mine })).toEqual({
    merged: { it: ["view", "console"] },
    conflicts: [],
  });
});

test("changes that cannot both hold are conflicts", () => {
  for (const [before, theirs, mine] of [
    [1, 2, 3],
    [["a", "b"], ["a"], ["b"]],
    [
      ["a", "b"],
      ["a", "b", "c"],
      ["b", "a"],
    ],
    [{ daily: { hour: 1 } }, { interval: { minutes: 5 } }, { daily: { hour: 2 } }],
  ])
    expect(merge({ it: before }, { it: theirs }, { it: mine })).toEqual({
      merged: { it: mine },
      conflicts: ["it"],
    });
});
