// Runs the vSphere simulator. hostd/vsphere/src/simulator.rs describes its commands.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync } from "node:fs";
import { mkdtemp, rm } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";

export const USER = "importer@vsphere.local";
export const PASSWORD = "s3cret<&>pass";

const PROGRAM = process.env.LQX_VCSIM ?? "";
export const hasSimulator = existsSync(PROGRAM);

/** Sends a command and returns its result. */
export type Simulator = (op: string, fields?: object) => Promise<unknown>;

export async function withSimulator(use: (simulator: Simulator) => Promise<void>) {
  const dir = await mkdtemp(join(tmpdir(), "lqx-vcsim-"));
  const child = spawn(PROGRAM, ["-user", USER, "-password", PASSWORD, "-dir", dir], {
    stdio: ["pipe", "pipe", "inherit"],
  });
  const exited = once(child, "exit");
  const lines = createInterface({ input: child.stdout })[Symbol.asyncIterator]();
  try {
    await use(async (op, fields) => {
      child.stdin.write(`${JSON.stringify({ op, ...fields })}\n`);
      const line = await lines.next();
      if (line.done) throw new Error("The vSphere simulator exited early.");
      const { result, error } = JSON.parse(line.value) as { result?: unknown; error?: string };
      if (error) throw new Error(`${op}: ${error}`);
      return result;
    });
  } finally {
    child.kill("SIGKILL");
    await exited;
    await rm(dir, { recursive: true });
  }
}
