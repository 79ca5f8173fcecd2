// The dashboard's part of the comparison in integrations/tests/test_defaults.py.

import { expect, test } from "../support/fixtures";
import { addNfsPool } from "../support/storage";

// No other file has these flags. The defaults depend on which pools, networks and targets exist.
test.use({ clusterFlags: "--hosts=3 --vms 0", timezoneId: "Europe/Berlin" });

const PASSWORD = "correct horse";

/** Identities, placement and observations. Every other field must agree, including future ones. */
const INDIVIDUAL = new Set([
  ...["id", "name", "uuid", "revision", "created_at", "host", "mac", "address", "assigned_address"],
  ...["volume", "attached_to", "created_for", "used_bytes", "storage", "why_not", "next_run_at"],
]);

const comparable = (value: object): unknown =>
  JSON.parse(JSON.stringify(value, (key, it: unknown) => (INDIVIDUAL.has(key) ? undefined : it)));

test("the forms create the same objects as requests without options", async ({ page, ui, api }) => {
  await addNfsPool(api, "nas");
  await api.createNetwork("lan", "10.1.0.0/24");
  const location = { nfs: { server: "127.0.0.1", export: "/vault" } };
  await api.call("backup_target_create", {
    body: { name: "vault", location, passphrase: PASSWORD },
  });

  // The proposed disk sizes may not fit on the machine that runs the test.
  await page.goto("/create-vm");
  await ui.step("General", { Name: "form" });
  await ui.step("Boot source", { "No media": true });
  await ui.step("Compute");
  await ui.step("Disk and network", { "Disk size (GiB)": "0.125" });
  await ui.step("Review", {}, "Create VM");
  await expect(page.getByText("Running", { exact: true })).toBeVisible();
  await page.goto("/volumes");
  await ui.button("Create volume").click();
  await ui.submit("Create", { Name: "form", "Size (GiB)": "0.125" });
  await page.goto("/users");
  await ui.button("Create user").click();
  await ui.submit("Create", { Name: "form", Password: PASSWORD, "Confirm password": PASSWORD });
  await page.goto("/backups/schedules");
  await ui.button("Create schedule").click();
  await ui.submit("Create", { Name: "form", form: true });

  // The API has no default for sizes and times. The wizard also adds a NIC and starts the VM.
  const name = "api";
  await api.call("volume_create", { body: { name, size: 128 } });
  await api.call("volume_create", { body: { name: "api-boot", size: 128 } });
  const devices = { disks: [{ volume: "api-boot" }], nics: [{ network: "lan" }] };
  await api.runVm(name, { vcpus: 2, memory: 2048, ...devices });
  await api.call("user_create", { body: { name, password: PASSWORD } });
  const timing = { daily: { hour: 2, minute: 0 } };
  await api.call("backup_schedule_create", {
    // Only the client knows its time zone.
    body: { name, target: "vault", vms: ["form"], timing, time_zone: "Europe/Berlin" },
  });

  const objects = async (name: string) => {
    const vm = await api.vm(name);
    return {
      vm,
      bootDisk: await api.call("volume_get", { volume: vm.disks[0]?.volume ?? "" }),
      dataDisk: await api.call("volume_get", { volume: name }),
      user: await api.call("user_get", { user: name }),
      schedule: await api.call("backup_schedule_get", { schedule: name }),
    };
  };
  const expected = await objects("api");
  const pool = (await api.call("pool_get", { pool: "nas" })).id;
  expect(expected).toMatchObject({
    bootDisk: { pool },
    dataDisk: { pool },
    user: { role: "none" },
  });
  // The one difference: the wizard proposes Linux as the guest OS, while the API assumes none.
  expect(expected.vm.os).toBe("generic");
  expected.vm.os = "linux";
  expect(comparable(await objects("form"))).toEqual(comparable(expected));
});
