// Which disks a replicated pool can take, and which of them the user has chosen.

import type { DiskChoice, HostDisk, PoolDisk } from "~/api/generated/schema";
import { sentence } from "~/format/text";
import { formatBytes } from "~/format/units";

/** The API's `DISK_BYTES_MIN`. */
const DISK_BYTES_MIN = 4 * 1024 ** 3;

export interface Candidate {
  /** Includes the contents, so that neither a choice nor a consent outlives a change of them. */
  key: string;
  host: { id: string; name: string };
  id: string;
  disk: HostDisk["disk"];
  whyNot?: string;
}

/** The disks of a host that are not among the pool's `members`. */
export function candidatesOf(host: Candidate["host"], disks: HostDisk[], members: PoolDisk[]) {
  return disks
    .filter(({ id }) => !members.some((member) => member.host === host.id && member.disk === id))
    .map((item): Candidate => ({
      key: JSON.stringify([host.id, item.id ?? item.disk.name, item.disk.content]),
      host,
      id: item.id ?? "",
      disk: item.disk,
      whyNot: whyUnusable(item),
    }));
}

function whyUnusable({ id, disk, unusable }: HostDisk) {
  if (unusable) return sentence(unusable);
  if (!id) return "The disk has no serial number or WWID.";
  if (disk.size_bytes < DISK_BYTES_MIN) return `Smaller than ${formatBytes(DISK_BYTES_MIN)}.`;
  return undefined;
}

/** The disks that are safe to select for the user. */
export const spareDisks = (candidates: Candidate[]) =>
  candidates.filter(({ disk, whyNot }) => disk.blank && !disk.removable && !whyNot);

/** Disks as the API takes them. Only a disk with data whose key is in `consents` may be erased. */
export const toChoices = (chosen: Candidate[], consents: string[]): DiskChoice[] =>
  chosen.map(({ key, host, id, disk }) => ({
    host: host.id,
    disk: id,
    erase: !disk.blank && consents.includes(key),
  }));

export function whyIncomplete(chosen: Candidate[], consents: string[]) {
  if (chosen.length === 0) return "Select disks first.";
  const open = chosen.find(({ key, disk }) => !disk.blank && !consents.includes(key));
  return open && `Confirm that ${open.disk.name} on ${open.host.name} may be erased.`;
}
