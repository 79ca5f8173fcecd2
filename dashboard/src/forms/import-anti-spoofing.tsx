import type { PortGroupPolicy } from "~/api/generated/schema";
import { RadioCards } from "~/ui/choice-fields";
import type { Binding } from "~/ui/use-form";

const verb = (allows: boolean) => (allows ? "accepted" : "rejected");

/** Asks whether imported NICs get anti-spoofing, beside what their port groups allowed. */
export function AntiSpoofingQuestion({
  portGroups = [],
  value,
  onChange,
}: Binding<boolean | undefined> & { portGroups?: PortGroupPolicy[] }) {
  return (
    <>
      <RadioCards
        label="Does a guest serve DHCP, route, or use other MAC addresses?"
        choices={[
          {
            value: "default",
            label: "Not sure",
            detail:
              "Anti-spoofing is off. A network that is shared with other projects needs one of the other answers.",
          },
          {
            value: "on",
            label: "No: turn anti-spoofing on",
            detail:
              "Drops DHCP replies, router advertisements and frames from other MAC addresses, as VRRP, CARP, bonds and nested VMs send them.",
          },
          {
            value: "off",
            label: "Yes: turn anti-spoofing off",
            detail: "A guest can then also impersonate other machines on its networks.",
          },
        ]}
        value={value === undefined ? "default" : value ? "on" : "off"}
        onChange={(answer) => onChange(answer === "default" ? undefined : answer === "on")}
      />
      {portGroups.length > 0 && (
        <ul className="bullets" aria-label="Port groups in vSphere">
          {portGroups.map((group, index) => (
            <li key={index}>
              Port group “<bdi>{group.name}</bdi>”: promiscuous mode {verb(group.promiscuous)}, MAC
              address changes {verb(group.mac_changes)}, forged transmits{" "}
              {verb(group.forged_transmits)}
              {group.trunk && ", VLAN trunk"}.
            </li>
          ))}
        </ul>
      )}
    </>
  );
}
