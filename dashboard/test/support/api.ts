import { expect, type APIRequestContext } from "@playwright/test";
import { createHash } from "node:crypto";
import type { ImageKind, VmCreate } from "~/api/generated/schema";
import {
  apiUrl,
  buildRequest,
  type Arguments,
  type Operation,
  type Output,
} from "~/api/operations";

/** A second API client, which prepares objects and checks what the dashboard did. */
export class Api {
  constructor(readonly context: APIRequestContext) {}

  /** Calls an operation and waits for its task. */
  async call<O extends Operation>(operation: O, ...[input]: Arguments<O>): Promise<Output<O>> {
    const { url, method, body } = buildRequest(operation, input);
    const response = await this.context.fetch(url, { method, data: body && JSON.parse(body) });
    const text = await response.text();
    if (!response.ok()) throw new Error(`${operation}: ${text}`);
    const result = text && JSON.parse(text);
    if (response.status() === 202 && result.task) await this.wait(result.task);
    return result;
  }

  vm(vm: string) {
    return this.call("vm_get", { vm });
  }

  createVm(name: string, spec: Partial<VmCreate> = {}) {
    return this.call("vm_create", {
      body: { name, vcpus: 1, memory: 512, boot: { firmware: {} }, ...spec },
    });
  }

  async runVm(name: string, spec: Partial<VmCreate> = {}) {
    await this.createVm(name, spec);
    return (await this.call("vm_start", { vm: name })).object;
  }

  async createDisk(name: string, pool?: string, size = 16) {
    await this.call("volume_create", { body: { name, size, pool, local: !pool } });
    return { volume: name };
  }

  createNetwork(name: string, subnet: string) {
    return this.call("network_create", {
      body: { name, kind: { isolated: { subnet, dhcp: true } } },
    });
  }

  async uploadImage(name: string, kind: ImageKind, data: Buffer) {
    const { task } = await this.call("image_create", {
      body: { name, kind, size_bytes: data.length, sha256: sha256(data) },
    });
    await expect(
      await this.context.put(apiUrl("image_upload", { image: name }), { data }),
    ).toBeOK();
    await this.wait(task);
  }

  private async wait(task: string) {
    expect((await this.call("task_get", { task, wait: 15 })).phase).toBe("succeeded");
  }
}

export const sha256 = (data: Buffer) => createHash("sha256").update(data).digest("hex");
