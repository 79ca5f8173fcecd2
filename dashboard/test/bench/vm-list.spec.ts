// Measures the VM list with 10,000 VMs. Times end when the resulting frame has been rendered.

import { gzipSync } from "node:zlib";
import type { VmUsageList } from "~/api/generated/schema";
import { expect, test } from "../support/fixtures";

test.use({ clusterFlags: "--hosts 3 --vms 10000" });

function report(name: string, samples: number[]) {
  const sorted = [...samples].sort((a, b) => a - b);
  const at = (share: number) => sorted[Math.floor((sorted.length - 1) * share)]?.toFixed(1);
  console.log(`${name}: median ${at(0.5)} ms, p95 ${at(0.95)} ms, maximum ${at(1)} ms`);
}

const RUNNING = 60;
const LOADS = 5;

test("10,000 VMs", async ({ page, ui, api }) => {
  for (let number = 0; number < RUNNING; number++)
    await api.call("vm_start", { vm: `vm-${String(number).padStart(5, "0")}` });

  const loads = [];
  const waits = [];
  await page.addInitScript(markOpened);
  for (let round = 0; round < LOADS; round++) {
    await page.goto("/vms");
    const opened = () => performance.getEntriesByName("opened")[0]?.startTime;
    loads.push(
      Number(await (await page.waitForFunction(opened, null, { polling: 500 })).jsonValue()),
    );
    waits.push(await page.evaluate(listWait));
  }
  report("Opening the list", loads);
  report("Of which waiting for the host's list", waits);
  const urls = await page.evaluate(() =>
    performance.getEntriesByType("resource").map((it) => it.name),
  );
  let bytes = 0;
  for (const url of new Set([page.url(), ...urls.filter((url) => !url.includes("/api/"))]))
    bytes += gzipSync(
      await (await page.request.get(url, { headers: { Accept: "text/html" } })).body(),
    ).length;
  console.log(`First load: ${bytes} bytes with gzip`);
  expect(bytes).toBeLessThan(300_000);

  await page.getByRole("searchbox").focus();
  const { filters, changes } = await page.evaluate(measureResponses);
  report("Filter", filters);
  report("Request to screen", changes);

  // Interception delays every request, so it starts after the measurements above.
  // Three simulated hosts cannot run 10,000 VMs, so the browser gets a new sample for each.
  const real = await api.call("vm_usage_list");
  let polls = 0;
  await page.route("**/vm-usage*", (route) => route.fulfill({ json: busy(real, polls++) }));
  await expect.poll(() => polls).toBeGreaterThan(0);
  await expect(ui.row("vm-00001")).toContainText("10.0.");

  const frames = await page.evaluate(measureScrolling);
  report("Frame interval", frames);
  console.log(
    `Scrolling: ${((1000 * frames.length) / frames.reduce((a, b) => a + b)).toFixed(1)} fps`,
  );

  await page.evaluate(() => scrollTo(0, document.body.scrollHeight));
  await expect(ui.row("vm-09999")).toBeInViewport();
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
async function markOpened() {
  do await new Promise(requestAnimationFrame);
  while (document.querySelector(".count")?.textContent !== "10,000 VMs");
  setTimeout(() => performance.mark("opened"));
}

/** The time from the request for the VM list to the first byte of the response. */
function listWait() {
  const requests = performance.getEntriesByType("resource") as PerformanceResourceTiming[];
  const list = requests.find(({ name }) => name.includes("/api/v1/vms?"));
  if (!list) throw new Error("The page has not requested the VM list.");
  return list.responseStart - list.requestStart;
}

async function measureResponses() {
  const frame = () => new Promise(requestAnimationFrame);
  async function timeUntil(text: string, act: () => unknown) {
    const start = performance.now();
    act();
    do await frame();
    while (!document.body.textContent?.includes(text));
    await new Promise((resolve) => setTimeout(resolve));
    return performance.now() - start;
  }
  function search(text: string) {
    document.execCommand("selectAll");
    document.execCommand("insertText", false, text);
  }

  const filters = [],
    changes = [];
  for (let round = 0; round < 20; round++) {
    filters.push(await timeUntil("1,000 VMs", () => search(`vm-0${round % 10}`)));
    filters.push(await timeUntil("10,000 VMs", () => search("vm")));
    // The dashboard learns of this request only through the event stream.
    const request = {
      method: "PATCH",
      headers: { "Content-Type": "application/json" },
      body: JSON.stringify({ tags: [`round-${round}`] }),
    };
    changes.push(await timeUntil(`round-${round}`, () => fetch("/api/v1/vms/vm-00001", request)));
  }
  return { filters, changes };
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
