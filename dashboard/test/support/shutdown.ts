import { expect } from "@playwright/test";
import type { Api } from "./api";
import type { Ui } from "./ui";

/**
 * Begins a shutdown that waits for dev-3. Simulated guests stop at once, so the host is powered off
 * just before the request, while the cluster still counts it as reachable.
 */
export async function beginStalledShutdown(ui: Ui, api: Api, fields: Record<string, boolean> = {}) {
  await api.runVm("web", { host: "dev-1" });
  await ui.page.goto("/hosts");
  await ui.button("Shut down cluster").click();
  await expect(ui.dialog).toContainText("The running state of 1 VM");
  await expect(ui.button("Shut down", ui.dialog)).toBeDisabled();
  await ui.expectAccessible();
  await ui.fill({ "Type “shut down” to confirm": "shut down", ...fields });
  await api.call("host_power", { host: "dev-3", body: { action: "power_off" } });
  await expect(() => api.call("host_boot_get", { host: "dev-3" })).not.toPass({
    intervals: [100],
    timeout: 20_000,
  });
  await ui.submit("Shut down");
  await expect(ui.card("Cluster shutdown")).toContainText(/2 of 3.*1 of 1/);
}
