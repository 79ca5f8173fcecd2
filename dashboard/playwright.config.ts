import { defineConfig } from "@playwright/test";

export default defineConfig({
  // Each worker runs a cluster and a browser, which together keep two cores busy.
  workers: 1,
  forbidOnly: true,
  reporter: "list",
  timeout: 90_000,
  expect: { timeout: 20_000 },
  use: {
    launchOptions: {
      executablePath: process.env.LQX_CHROMIUM ?? "/usr/bin/chromium-headless-shell",
      args: ["--disable-gpu"],
    },
    contextOptions: { reducedMotion: "reduce" },
    ignoreHTTPSErrors: true,
    viewport: { width: 1440, height: 900 },
    actionTimeout: 20_000,
    screenshot: "only-on-failure",
  },
  projects: [
    { name: "unit", testDir: "src" },
    { name: "e2e", testDir: "test/e2e" },
    { name: "full", testDir: "test/full", timeout: 180_000 },
    { name: "appliance", testDir: "test/appliance", timeout: 300_000 },
    { name: "screenshots", testDir: "test/screenshots", timeout: 600_000 },
    { name: "bench", testDir: "test/bench", timeout: 1_200_000 },
  ],
});
