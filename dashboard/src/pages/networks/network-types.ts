import type { Network } from "~/api/generated/schema";
import { variantName } from "~/format/variants";

export const NETWORK_TYPES = {
  bridged: { label: "Bridged", detail: "VMs join your physical LAN or one of its VLANs." },
  nat: { label: "NAT", detail: "A private subnet that reaches out through the host." },
  isolated: { label: "Isolated", detail: "VMs reach only each other and their host." },
  overlay: { label: "Overlay", detail: "A private subnet that spans all hosts." },
};

export type NetworkType = keyof typeof NETWORK_TYPES;

export function networkType({ kind, options }: Network): NetworkType {
  if ("uplink" in kind) return "bridged";
  return options?.overlay ? "overlay" : options?.nat ? "nat" : "isolated";
}

export function networkSummary({ kind, options }: Network) {
  const parts =
    "uplink" in kind
      ? [
          kind.uplink.uplink,
          options?.vlan && `VLAN ${options.vlan}`,
          options?.trunk?.length && `trunk ${options.trunk.join(" ")}`,
        ]
      : "isolated" in kind
        ? [kind.isolated.subnet, kind.isolated.dhcp && "DHCP"]
        : [variantName(kind)];
  return [...parts, options?.mtu && `MTU ${options.mtu}`].filter(Boolean).join(", ");
}
