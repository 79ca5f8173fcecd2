// The objects that a VM needs in order to belong to a project.

import type { Vm, Volume } from "~/api/generated/schema";
import type { Owned } from "./project";
import { useItems } from "./queries";

export interface Dependency extends Owned {
  kind: "network" | "image" | "security_group";
  id: string;
  name: string;
  isUsedByOthers: boolean;
}

function idsUsedBy(vm: Vm, bases: Map<string, Volume["from_image"]>) {
  const { nics, cdroms = [], boot, disks } = vm;
  return [
    ...nics.flatMap((nic) => [nic.network, ...(nic.security?.groups ?? [])]),
    ...cdroms.map((cdrom) => cdrom.image),
    ...("kernel" in boot ? [boot.kernel.kernel, boot.kernel.initrd] : []),
    ...disks.map((disk) => bases.get(disk.volume)),
  ];
}

/** The networks, images and security groups that a VM uses. */
export function useDependencies(vm: string | undefined): Dependency[] {
  const vms = useItems("vm_list");
  const linked = useItems("volume_list").filter((it) => it.clone === "linked" && !it.flattened);
  const candidates = [
    ...useItems("network_list").map((it) => ({ ...it, kind: "network" as const })),
    ...useItems("image_list").map((it) => ({ ...it, kind: "image" as const })),
    ...useItems("security_group_list").map((it) => ({ ...it, kind: "security_group" as const })),
  ];
  const bases = new Map(linked.map(({ id, from_image }) => [id, from_image]));
  const usedBy = (users: Vm[]) => new Set(users.flatMap((it) => idsUsedBy(it, bases)));
  const own = usedBy(vms.filter(({ id }) => id === vm));
  const others = new Set([
    ...usedBy(vms.filter(({ id }) => id !== vm)),
    ...linked.flatMap((volume) => (volume.attached_to ? [] : volume.from_image)),
    ...useItems("template_list").flatMap(({ disks }) => disks.map(({ image }) => image)),
    ...useItems("router_list").flatMap(({ networks }) => networks),
  ]);
  return candidates
    .filter(({ id }) => own.has(id))
    .map((it) => ({ ...it, isUsedByOthers: others.has(it.id) }));
}
