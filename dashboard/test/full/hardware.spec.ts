import { expect, test } from "../support/fixtures";

test("the bus, NIC model, machine type and clock are changed", async ({ page, ui, api }) => {
  await api.createNetwork("moved", "10.45.0.0/24");
  await api.call("volume_create", { body: { name: "moved-root", size: 8, local: true } });
  const mac = "02:00:00:00:45:01";
  await api.call("vm_create", {
    body: {
      name: "moved",
      memory: 64,
      vcpus: 1,
      machine: "q35-lqx-1",
      boot: { firmware: {} },
      disks: [{ volume: "moved-root", scsi_address: { controller: 1, target: 2 } }],
      nics: [{ network: "moved", mac, model: "vmxnet3" }],
    },
  });
  await page.goto("/vms/moved/hardware");
  await ui.editSettings();
  await ui.device("moved-root");
  await ui.expectAccessible();
  await ui.submit("Save", { Bus: "SATA", "Physical sector size": "512 bytes" });
  await expect(ui.row("moved-root")).toContainText("SATA");
  await ui.editSettings();
  await ui.submit("Save", { Bus: "VMware PVSCSI" });
  await expect(ui.row("moved-root")).toContainText("VMware PVSCSI 1:2");
  await expect(ui.row("moved-root")).toContainText("512 bytes");

  await ui.editSettings();
  await ui.submit("Save", { Model: "Intel e1000e" });
  await expect(ui.row(mac)).toContainText("Intel e1000e");

  await ui.button("Edit", ui.card("Platform")).click();
  await page.getByRole("checkbox", { name: "Nested virtualization" }).check();
  await ui.submit("Save", {
    "Machine type": "q35-lqx-5 (latest)",
    "Clock time zone": "Asia/Tokyo",
    "Hot-plug slots": "8",
  });
  await expect(ui.card("Platform")).toContainText(/q35-lqx-5.*UTC\+09:00/);
  expect(await api.vm("moved")).toMatchObject({
    nested_virtualization: true,
    hotplug_slots: 8,
    usb_tablet: true,
    rtc_offset_seconds: 32_400,
  });
});

test("a host gets a memory tier, and a VM a guarantee", async ({ page, ui, api }) => {
  await page.goto("/hosts/dev-1");
  await ui.button("Choose disk").click();
  await ui.dialog.getByRole("radio", { name: /nvme2n1/ }).check();
  await ui.submit("Add");
  await expect(ui.card("Memory tier")).toContainText("Ready");
  await ui.button("Remove", ui.card("Memory tier")).click();
  await ui.submit("Remove");
  await expect(ui.button("Choose disk")).toBeVisible();

  await api.call("vm_create", {
    body: { name: "cold", memory: 64, vcpus: 1, boot: { firmware: {} } },
  });
  await page.goto("/vms/cold");
  await ui.button("Edit", ui.card("Memory use")).click();
  await ui.submit("Save", { "Memory guarantee (%)": "40" });
  await expect(ui.card("Memory use")).toContainText("40%");
  await ui.editSettings();
  await ui.submit("Save", { "Memory guarantee (%)": "" });
  await expect(ui.card("Memory use")).toContainText("100%");
});
