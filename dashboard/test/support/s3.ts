// A versioned S3 bucket in memory. It keeps no old versions and checks no signatures.

import { randomBytes } from "node:crypto";
import { once } from "node:events";
import { createServer, type IncomingMessage } from "node:http";
import type { AddressInfo } from "node:net";
import { buffer } from "node:stream/consumers";
import type { Api } from "./api";
import { MIB } from "./storage";

export const PASSPHRASE = "correct horse";

/** Longer reads are the contents of disks, and shorter ones the repository's own records. */
const RECORD_BYTES_MAX = 64 * 1024;

export class Bucket {
  /** The end of each locked object's retention, by key. */
  readonly locks = new Map<string, number>();
  private readonly objects = new Map<string, Buffer>();
  private held?: Promise<void>;
  private readonly server = createServer(async (request, response) => {
    const [status, body] = await this.answer(request, await buffer(request));
    response.writeHead(status, { "x-amz-version-id": "1" }).end(body);
  });

  async listen() {
    await once(this.server.listen(0, "127.0.0.1"), "listening");
  }

  close() {
    this.server.close().closeAllConnections();
  }

  get endpoint() {
    return `http://127.0.0.1:${(this.server.address() as AddressInfo).port}`;
  }

  /** Delays the reads of disk contents until the returned function is called. */
  holdDiskReads() {
    let release!: () => void;
    this.held = new Promise((resolve) => (release = resolve));
    return release;
  }

  private async answer(
    { method, url = "", headers }: IncomingMessage,
    body: Buffer,
  ): Promise<[number, (Buffer | string)?]> {
    const { pathname, searchParams: query } = new URL(url, this.endpoint);
    const key = pathname.split("/").slice(2).join("/");
    if (query.has("versions"))
      return [200, "<ListVersionsResult><IsTruncated>false</IsTruncated></ListVersionsResult>"];
    if (query.has("list-type")) return [200, this.list(query.get("prefix") ?? "")];
    if (method === "PUT") {
      const until = headers["x-amz-object-lock-retain-until-date"];
      if (until) this.locks.set(key, Date.parse(String(until)));
      this.objects.set(key, body);
      return [200];
    }
    if (method === "DELETE") {
      this.objects.delete(key);
      return [204];
    }
    const object = this.objects.get(key);
    if (!object) return [404, "<Error><Code>NoSuchKey</Code></Error>"];
    const range = headers.range?.match(/(\d+)-(\d+)/);
    if (!range) return [200, object];
    const part = object.subarray(Number(range[1]), Number(range[2]) + 1);
    if (part.length > RECORD_BYTES_MAX) await this.held;
    return [206, part];
  }

  private list(prefix: string) {
    const entries = [...this.objects]
      .filter(([key]) => key.startsWith(prefix))
      .map(([key, data]) => `<Contents><Key>${key}</Key><Size>${data.length}</Size></Contents>`);
    return `<ListBucketResult xmlns="http://s3.amazonaws.com/doc/2006-03-01/">${entries.join("")}</ListBucketResult>`;
  }
}

/** Backs up a new, stopped VM to a new target. Its disks are `VM-root` and `VM-data`. */
export async function backUp(api: Api, bucket: Bucket, vm: string) {
  const s3 = { endpoint: bucket.endpoint, bucket: vm, access_key: "id", secret_key: "secret" };
  await api.call("backup_target_create", {
    body: { name: vm, location: { s3 }, passphrase: PASSPHRASE },
  });
  await api.uploadImage(vm, "disk", randomBytes(2 * MIB));
  const disks = [];
  for (const [name, size] of Object.entries({ [`${vm}-root`]: 4, [`${vm}-data`]: 8 })) {
    await api.call("volume_create", { body: { name, size, local: true, from_image: vm } });
    disks.push({ volume: name });
  }
  await api.createVm(vm, { disks });
  return (await api.call("vm_backup_create", { body: { vm, target: vm } })).object.name;
}
