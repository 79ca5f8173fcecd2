// Measures the VM list with 10,000 VMs. Times end when the resulting frame has been rendered.
// LQX_BENCH_VMS sets another count above 100; scrolling needs 1,100 for a valid figure.
// LQX_BENCH_PROFILES names a directory for CPU profiles. Profiling slows the browser.

import type { Page } from "@playwright/test";
import { mkdir, writeFile } from "node:fs/promises";
import { gzipSync } from "node:zlib";
import type { VmUsageList } from "~/api/generated/schema";
import { plural } from "~/format/text";
import { expect, test } from "../support/fixtures";

const VMS = Number(process.env.LQX_BENCH_VMS ?? 10_000);
const PROFILES = process.env.LQX_BENCH_PROFILES;
const ALL = plural(VMS, "VM");
const RUNNING = Math.min(60, Math.floor(VMS / 50));
const LOADS = 5;
const ROUNDS = [...Array(20).keys()];
const TIMEOUT_MS = 60_000;

test.use({ clusterFlags: `--hosts 3 --vms ${VMS}` });

function report(name: string, samples: number[]) {
  const sorted = [...samples].sort((a, b) => a - b);
  const at = (share: number) => sorted[Math.floor((sorted.length - 1) * share)]?.toFixed(1);
  console.log(`${name}: median ${at(0.5)} ms, p95 ${at(0.95)} ms, maximum ${at(1)} ms`);
}

const vmName = (number: number) => `vm-${String(number).padStart(5, "0")}`;

/** Runs one measurement. An error fails the run, but only after the other measurements. */
async function measure(page: Page, name: string, run: () => Promise<void>) {
  const profiler = PROFILES ? await page.context().newCDPSession(page) : undefined;
  await profiler?.send("Profiler.enable");
  await profiler?.send("Profiler.start");
  await run().catch((error: unknown) => expect.soft(error, name).toBeUndefined());
  if (!PROFILES || !profiler) return;
  const { profile } = await profiler.send("Profiler.stop");
  await mkdir(PROFILES, { recursive: true });
  await writeFile(`${PROFILES}/${name}.cpuprofile`, JSON.stringify(profile));
}

test(ALL, async ({ page, ui, api }) => {
  page.setDefaultTimeout(TIMEOUT_MS);
  const eventually = expect.configure({ timeout: TIMEOUT_MS });
  for (let number = 0; number < RUNNING; number++)
    await api.call("vm_start", { vm: vmName(number) });

  await measure(page, "opening", async () => {
    const loads = [];
    await page.addInitScript(markOpened, ALL);
    for (let round = 0; round < LOADS; round++) {
      await page.goto("/vms");
      const opened = () => performance.getEntriesByName("opened")[0]?.startTime;
      const mark = await page.waitForFunction(opened, null, { polling: 500 });
      loads.push({ total: Number(await mark.jsonValue()), ...(await page.evaluate(listTimes)) });
    }
    report(
      "Opening the list",
      loads.map((it) => it.total),
    );
    report(
      "  Before the request",
      loads.map((it) => it.requestStart),
    );
    report(
      "  Waiting for the host",
      loads.map((it) => it.responseStart - it.requestStart),
    );
    report(
      "  Transfer",
      loads.map((it) => it.responseEnd - it.responseStart),
    );
    report(
      "  Parsing and rendering",
      loads.map((it) => it.total - it.responseEnd),
    );
  });

  await measure(page, "size", async () => {
    const urls = await page.evaluate(() =>
      performance.getEntriesByType("resource").map((it) => it.name),
    );
    let bytes = 0;
    for (const url of new Set([page.url(), ...urls.filter((url) => !url.includes("/api/"))]))
      bytes += gzipSync(
        await (await page.request.get(url, { headers: { Accept: "text/html" } })).body(),
      ).length;
    console.log(`First load: ${bytes} bytes with gzip`);
  });

  await measure(page, "filter", async () => {
    const steps = ROUNDS.flatMap(filterSteps);
    await page.getByRole("searchbox").focus();
    report("Filter", await page.evaluate(measureResponses, { steps, timeout: TIMEOUT_MS }));
  });

  await measure(page, "change", async () => {
    await page.getByRole("searchbox").focus();
    const steps = ROUNDS.flatMap((round) => [...filterSteps(round), { text: `round-${round}` }]);
    const times = await page.evaluate(measureResponses, { steps, timeout: TIMEOUT_MS });
    report(
      "Request to screen",
      times.filter((_, index) => !steps[index]?.search),
    );
  });

  await measure(page, "scrolling", async () => {
    // Interception delays every request, so it starts after the measurements above.
    // Three simulated hosts cannot run 10,000 VMs, so the browser gets a new sample for each.
    const real = await api.call("vm_usage_list");
    let polls = 0;
    await page.route("**/vm-usage*", (route) => route.fulfill({ json: busy(real, polls++) }));
    await eventually.poll(() => polls).toBeGreaterThan(0);
    await eventually(ui.row("vm-00001")).toContainText("10.0.");

    const frames = await page.evaluate(measureScrolling);
    report("Frame interval", frames);
    console.log(
      `Scrolling: ${((1000 * frames.length) / frames.reduce((a, b) => a + b)).toFixed(1)} fps`,
    );

    await page.evaluate(() => scrollTo(0, document.body.scrollHeight));
    await eventually(ui.row(vmName(VMS - 1))).toBeInViewport();
  });
});

function busy(list: VmUsageList, poll: number): VmUsageList {
  const items = list.items.map(({ vm }, index) => ({
    vm,
    cpu_percent: (index * 7 + poll * 13) % 100,
    memory_bytes: (64 + ((index + poll) % 448)) << 20,
    storage_used_bytes: (index + poll) * 2 ** 20,
    started_at: Date.now() - index * 60_000,
    addresses: [`10.0.${index >> 8}.${index & 255}`],
  }));
  return { ...list, items };
}

/** Marks the time from the start of the navigation to the frame that shows the whole list. */
async function markOpened(count: string) {
  do await new Promise(requestAnimationFrame);
  while (document.querySelector(".count")?.textContent !== count);
  setTimeout(() => performance.mark("opened"));
}

function listTimes() {
  const requests = performance.getEntriesByType("resource") as PerformanceResourceTiming[];
  const list = requests.find(({ name }) => name.includes("/api/v1/vms?"));
  if (!list) throw new Error("The page has not requested the VM list.");
  const { requestStart, responseStart, responseEnd } = list;
  return { requestStart, responseStart, responseEnd };
}

/** Types `search`, or else sets `text` as a VM's tag, and waits until `text` is on screen. */
interface Step {
  search?: string;
  text: string;
}

function filterSteps(round: number): Step[] {
  const digits = VMS > 1000 ? 3 : 2;
  const size = 10 ** digits;
  const first = (round % Math.floor(VMS / size)) * size;
  return [
    { search: vmName(first).slice(0, -digits), text: plural(size, "VM") },
    { search: "vm", text: ALL },
  ];
}

async function measureResponses({ steps, timeout }: { steps: Step[]; timeout: number }) {
  const times = [];
  for (const { search, text } of steps) {
    const start = performance.now();
    if (search) {
      document.execCommand("selectAll");
      document.execCommand("insertText", false, search);
    } else {
      // The dashboard learns of this request only through the event stream.
      void fetch("/api/v1/vms/vm-00001", {
        method: "PATCH",
        headers: { "Content-Type": "application/json" },
        body: JSON.stringify({ tags: [text] }),
      });
    }
    do {
      if (performance.now() - start > timeout) throw new Error(`"${text}" did not appear.`);
      await new Promise(requestAnimationFrame);
    } while (!document.body.textContent?.includes(text));
    await new Promise((resolve) => setTimeout(resolve));
    times.push(performance.now() - start);
  }
  return times;
}

async function measureScrolling() {
  const frame = () => new Promise<number>(requestAnimationFrame);
  const frames = [];
  // Long enough to include a new sample.
  for (let previous = await frame(); frames.length < 900;) {
    scrollBy(0, 50);
    const now = await frame();
    frames.push(now - previous);
    previous = now;
  }
  return frames;
}
