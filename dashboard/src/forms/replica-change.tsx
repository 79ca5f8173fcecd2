// Operations on some or all of a site's replicated VMs.

import { ArrowLeftRightIcon, PlayIcon, RefreshCwIcon, Trash2Icon, Undo2Icon } from "lucide-react";
import { api } from "~/api/client";
import type { Replica } from "~/api/generated/schema";
import { useClusterName } from "~/api/queries";
import { useChoices, useReplicas } from "~/api/sites";
import { ConfirmDialog } from "~/components/ConfirmDialog";
import { accepted } from "~/components/FormDialog";
import type { Action } from "~/components/actions";
import { Checkbox } from "~/ui/choice-fields";
import { useForm } from "~/ui/use-form";
import {
  listLabels,
  ReplicaSelectionField,
  type VmSelection,
  whyNotSelected,
} from "./replica-selection";

interface Verb extends Action {
  operation: `site_${"sync" | "hand_back" | "reprotect" | "allow_start" | "release"}`;
  description: string;
  /** `isOwnMenu`: whether the action was chosen for this VM rather than for its site. */
  applies: (replica: Replica, isOwnMenu: boolean) => boolean;
  /** When `force` is needed, if the operation takes it for any VM. */
  forceHint?: string;
}

/** Standbys report this condition after a cluster recovery, until an administrator decides. */
const isBlockedStandby = ({ role, condition }: Replica) =>
  role === "standby" && condition?.code === "wrong_phase";

export const canHandBack = ({ role, home, handed_back }: Replica) =>
  !home && !handed_back && (role === "recovered" || role === "source");

const VERBS: Verb[] = [
  {
    label: "Sync now",
    icon: RefreshCwIcon,
    operation: "site_sync",
    description: "Sends a new recovery point of each VM.",
    applies: ({ role }) => role === "source",
  },
  {
    label: "Hand back",
    icon: Undo2Icon,
    operation: "site_hand_back",
    description:
      "The VMs keep running here, and are replicated to their original site. Once that site has failed back with all their data, the copies here become standbys.",
    applies: canHandBack,
  },
  {
    label: "Reverse replication",
    icon: ArrowLeftRightIcon,
    operation: "site_reprotect",
    description:
      "Reverses replication after a failover, and is required at both sites. Recovered VMs become sources. Outdated copies are shut down and backed up, and become standbys.",
    applies: (it) => it.role === "recovered" || it.role === "failed_over" || isBlockedStandby(it),
  },
  {
    label: "Allow start",
    icon: PlayIcon,
    operation: "site_allow_start",
    danger: true,
    description:
      "Lets VMs start without an answer from the other site. Make sure that nobody has failed them over, or they will run at both sites.",
    applies: (it, isOwnMenu) =>
      it.start_held || it.role === "handing_over" || (isOwnMenu && isBlockedStandby(it)),
    forceHint: "Required during a planned failover, and for a standby after a cluster recovery.",
  },
  {
    label: "Remove replica",
    icon: Trash2Icon,
    operation: "site_release",
    danger: true,
    description:
      "Ends replication in this cluster. Standby VMs and recovery points are deleted. All other VMs become ordinary VMs.",
    applies: () => true,
    forceHint:
      "Required if the other site still replicates or runs the VM, or cannot confirm that it does not.",
  },
];

interface Scope {
  site: { id: string; name: string };
  /** The VMs that are selected at first. Default: all VMs of the site. */
  vms?: string[];
}

export function replicationAction(operation: Verb["operation"], scope: Scope): Action {
  const verb = VERBS.find((it) => it.operation === operation) as Verb;
  const { label, icon, danger } = verb;
  return { label, icon, operation, danger, dialog: <ChangeForm verb={verb} {...scope} /> };
}

export function replicationActions(site: Scope["site"], replica?: Replica) {
  const verbs = VERBS.filter((verb) => !replica || verb.applies(replica, true));
  return verbs.map((it) => replicationAction(it.operation, { site, vms: replica && [replica.vm] }));
}

function ChangeForm({ verb, site, vms }: Scope & { verb: Verb }) {
  const isRelease = verb.operation === "site_release";
  const eligible = useReplicas(site.id).filter((it) => verb.applies(it, !!vms?.includes(it.vm)));
  const choices = useChoices(eligible);
  const { values, bind } = useForm<{ vms: VmSelection; force: boolean }>({
    vms: vms ?? (isRelease ? [] : undefined),
    force: false,
  });
  const chosen = eligible.filter(({ vm }) => values.vms?.includes(vm) ?? true);
  const names = listLabels(useChoices(chosen));
  const standbys = listLabels(useChoices(chosen.filter(({ role }) => role === "standby")));
  const losses = [
    names && `This cluster's recovery points of ${names}`,
    standbys && `The standby VMs and volumes of ${standbys}`,
  ].filter(Boolean);
  const ids = chosen.map(({ vm }) => vm);
  const canSkipBackup = verb.operation === "site_reprotect" && chosen.some(isBlockedStandby);
  const force = values.force && (canSkipBackup || verb.forceHint !== undefined);
  const overwritten = force && canSkipBackup ? [`Any writes made here to ${standbys}`] : [];
  // A request that can destroy data must affect only the VMs that were shown.
  const body = { vms: isRelease || force || values.vms ? ids : [], force };
  return (
    <ConfirmDialog
      title={`${verb.label} at ${useClusterName()} (paired with ${site.name})`}
      description={verb.description}
      submit={verb.label}
      danger={verb.danger || force}
      losses={isRelease ? losses : overwritten}
      typedName={isRelease || force ? site.name : undefined}
      whyNot={eligible.length === 0 ? "No VM is eligible." : whyNotSelected(ids)}
      onSubmit={() => accepted(api(verb.operation, { site: site.id, body }))}
    >
      <ReplicaSelectionField choices={choices} {...bind("vms")} />
      {canSkipBackup && (
        <Checkbox
          label="Overwrite the standbys without backing them up"
          hint="After a cluster recovery, a standby that had been failed over holds the only current data."
          {...bind("force")}
        />
      )}
      {verb.forceHint && (
        <Checkbox
          label="Proceed even if a VM could then run at both sites"
          hint={verb.forceHint}
          {...bind("force")}
        />
      )}
    </ConfirmDialog>
  );
}
