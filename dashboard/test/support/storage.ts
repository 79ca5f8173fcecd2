import { expect } from "@playwright/test";
import type { StorageCapacity } from "~/api/generated/schema";
import type { Api } from "./api";

export const MIB = 1024 * 1024;

export async function addNfsPool(api: Api, name: string) {
  await api.call("pool_create", {
    body: { name, kind: { nfs: { server: "127.0.0.1", export: `/${name}` } } },
  });
}

/** Waits for the first measurement of a pool, or of a host's local storage. */
export async function measured(api: Api, name: string) {
  let found: StorageCapacity | undefined;
  await expect(async () => {
    found = (await api.call("capacity_list")).items.find((storage) => storage.name === name);
    expect(found?.available_bytes).toBeDefined();
  }).toPass({ timeout: 30_000 });
  return found as StorageCapacity;
}
