import { spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync } from "node:fs";
import { mkdir, mkdtemp, readFile, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join, resolve } from "node:path";
import { setTimeout } from "node:timers/promises";
import { reservePort } from "./ports";

/** The contents of the `cluster.json` that hostd-dev writes once it is ready, and controls. */
export interface Cluster {
  dir: string;
  urls: string[];
  user: string;
  password: string;
  setup_token: string;
  /** The code on the console of the host that `--pending-host` starts. */
  join_code: string;
  /** Kills the daemons and their simulated VMs. */
  kill: () => Promise<void>;
  /** Starts the killed cluster again, at the same addresses. It must have only one host. */
  start: () => Promise<void>;
}

/** Runs hostd-dev with the built dashboard for the duration of `use`. */
export async function withCluster(flags: string[], use: (cluster: Cluster) => Promise<void>) {
  const program = process.env.LQX_HOSTD_DEV;
  if (!program) throw new Error("Set LQX_HOSTD_DEV to the path of hostd-dev.");
  const dir = await mkdtemp(join(tmpdir(), "lqx-dashboard-"));
  const description = join(dir, "cluster.json");
  await mkdir(join(dir, "dev-1"));
  for (const file of ["api-port", "peer-port"]) {
    await writeFile(join(dir, "dev-1", file), String(await reservePort()));
  }
  let kill = () => Promise.resolve();
  const start = async () => {
    await rm(description, { force: true });
    const child = spawn(program, ["--dir", dir, "--dashboard", resolve("dist"), ...flags], {
      stdio: ["ignore", "ignore", "inherit"],
    });
    process.once("exit", () => child.kill("SIGKILL"));
    const exited = once(child, "exit");
    kill = async () => {
      child.kill("SIGKILL");
      await exited;
    };
    while (!existsSync(description)) {
      if (await Promise.race([exited, setTimeout(50)])) throw new Error("hostd-dev exited early.");
    }
  };
  try {
    await start();
    const described = JSON.parse(await readFile(description, "utf8")) as Cluster;
    await use({ ...described, dir, start, kill: () => kill() });
  } finally {
    await kill();
    await rm(dir, { recursive: true });
  }
}
