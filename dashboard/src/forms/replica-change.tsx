// Operations on some or all of a site's replicated VMs.

import { ArrowLeftRightIcon, PlayIcon, RefreshCwIcon, Trash2Icon } from "lucide-react";
import { api } from "~/api/client";
import type { Replica } from "~/api/generated/schema";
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
  operation: "site_sync" | "site_reprotect" | "site_allow_start" | "site_release";
  description: string;
  applies: (replica: Replica) => boolean;
  /** When `force` is needed, if the operation takes it. */
  forceHint?: string;
}

const VERBS: Verb[] = [
  {
    label: "Sync now",
    icon: RefreshCwIcon,
    operation: "site_sync",
    description: "Sends a new recovery point of each VM.",
    applies: ({ role }) => role === "source",
  },
  {
    label: "Reprotect",
    icon: ArrowLeftRightIcon,
    operation: "site_reprotect",
    description:
      "Reverses replication after a failover, and is required at both sites. Recovered VMs become sources. Outdated copies are shut down and backed up, and become standbys.",
    applies: ({ role }) => role === "recovered" || role === "failed_over",
  },
  {
    label: "Allow start",
    icon: PlayIcon,
    operation: "site_allow_start",
    danger: true,
    description:
      "Lets VMs start without an answer from the other site. Make sure that nobody has failed them over, or they will run at both sites.",
    applies: ({ role, start_held }) => start_held || role === "handing_over",
    forceHint: "Required during a planned failover.",
  },
  {
    label: "Release",
    icon: Trash2Icon,
    operation: "site_release",
    danger: true,
    description:
      "Ends replication in this cluster. Standby VMs are deleted, and all others become ordinary VMs.",
    applies: () => true,
    forceHint:
      "Required if the other site still protects or runs the VM, or cannot confirm that it does not.",
  },
];

interface Scope {
  site: { id: string; name: string };
  /** The VM that is selected at first. Default: all VMs of the site. */
  replica?: Replica;
}

export function replicationActions({ site, replica }: Scope): Action[] {
  return VERBS.filter((verb) => !replica || verb.applies(replica)).map((verb) => {
    const { label, icon, operation, danger } = verb;
    return { label, icon, operation, danger, dialog: <ChangeForm {...{ verb, site, replica }} /> };
  });
}

function ChangeForm({ verb, site, replica }: Scope & { verb: Verb }) {
  const isRelease = verb.operation === "site_release";
  const eligible = useReplicas(site.id).filter(verb.applies);
  const choices = useChoices(eligible);
  const { values, bind } = useForm<{ vms: VmSelection; force: boolean }>({
    vms: replica ? [replica.vm] : isRelease ? [] : undefined,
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
  // A release must delete only the VMs that were shown.
  const body = { vms: isRelease || values.vms ? ids : [], force: values.force };
  return (
    <ConfirmDialog
      title={`${verb.label} (site ${site.name})`}
      description={verb.description}
      submit={verb.label}
      danger={verb.danger}
      losses={isRelease ? losses : []}
      typedName={isRelease || values.force ? site.name : undefined}
      whyNot={eligible.length === 0 ? "No VM is eligible." : whyNotSelected(ids)}
      onSubmit={() => accepted(api(verb.operation, { site: site.id, body }))}
    >
      <ReplicaSelectionField choices={choices} {...bind("vms")} />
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
