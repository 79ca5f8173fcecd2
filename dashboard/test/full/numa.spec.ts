import { expect, test } from "../support/fixtures";

test("a host's NUMA nodes, and a VM's home node and queues are shown", async ({
  page,
  ui,
  api,
}) => {
  const body = { name: "homed", memory: 64, vcpus: 2, boot: { firmware: {} } };
  const { host } = await api.call("vm_create", { body });
  // Simulated hosts have one node.
  const node = { cpus: 8, memory: 4096 };
  const added: Record<string, object> = {
    [host]: { numa: [node, node], numa_memory_promised: [1024, 512] },
    homed: { home_nodes: [1], default_queues: 2 },
  };
  await page.route(/\/api\/v1\/(hosts|vms)(\/[^/]+)?$/, async (route) => {
    const extend = (it: { id: string; name: string }) => ({
      ...it,
      ...added[it.id],
      ...added[it.name],
    });
    const json = await (await route.fetch()).json();
    await route.fulfill({
      json: json.items ? { ...json, items: json.items.map(extend) } : extend(json),
    });
  });

  await page.goto(`/hosts/${host}`);
  await expect(ui.card("Hardware")).toContainText("0: 8 CPUs, 1 GiB of 4 GiB reserved");
  await expect(ui.card("Hardware")).toContainText("1: 8 CPUs, 512 MiB of 4 GiB reserved");
  await page.goto("/vms/homed/hardware");
  await expect(page.getByRole("main")).toContainText(/Home NUMA node\s*1\s*Default queues\s*2/);
});
