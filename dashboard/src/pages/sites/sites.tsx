import { PauseIcon, PencilIcon, PlayIcon, PlusIcon } from "lucide-react";
import { api } from "~/api/client";
import type { ProtectionRule, Site } from "~/api/generated/schema";
import { useNames } from "~/api/queries";
import { labelOf, useChoices, useReplicas, isUnreachable } from "~/api/sites";
import { destructiveAction } from "~/components/ConfirmDialog";
import { FormDialog } from "~/components/FormDialog";
import { ObjectLink } from "~/components/ObjectLink";
import { RelativeTime } from "~/components/RelativeTime";
import { type Action, ActionMenu } from "~/components/actions";
import { plural, shortList } from "~/format/text";
import { formatMib } from "~/format/units";
import { RecoveryPlanForm } from "~/forms/recovery-plan-edit";
import { replicationActions } from "~/forms/replica-change";
import { SiteEditForm } from "~/forms/site-edit";
import { ruleValues } from "~/forms/site-protect";
import { Card, Properties } from "~/ui/Card";
import { Status } from "~/ui/Status";
import { unlistedLabel } from "~/ui/choice-fields";

export function SiteCard({ site }: { site: Site }) {
  const targets = useNames("backup_target_list");
  const projects = useNames("project_list");
  const vms = useChoices(useReplicas(site.id));
  const { name, host, target, quota, contact_at, bandwidth_mib_per_second: bandwidth } = site;

  function describe(rule: ProtectionRule) {
    const values = ruleValues(rule);
    const selected = [
      ...(rule.tags ?? []).map((tag) => `tag ${tag}`),
      ...values.projects.map((id) => `project ${projects.get(id) ?? unlistedLabel(id)}`),
      ...values.vms.map((id) => labelOf(vms, id)),
    ];
    const settings = `RPO ${values.rpo_minutes} min, ${plural(values.keep_points, "point")}`;
    return `${shortList(selected, 10)} (${settings}${values.quiesce ? ", quiesced" : ""})`;
  }

  return (
    <Card
      title={`Site ${name}`}
      actions={<ActionMenu name={name} actions={() => siteActions(site)} />}
    >
      <Properties
        values={{
          "Last contact": contact_at && <RelativeTime at={contact_at} />,
          Addresses: site.addresses.join(", "),
          "Replication rules":
            site.rules.length === 0
              ? "None"
              : site.rules.map((rule, index) => <p key={index}>{describe(rule)}</p>),
          "Bandwidth limit": bandwidth && `${bandwidth} MiB/s`,
          "Received points stored on": host ? (
            <ObjectLink kind="host" id={host} />
          ) : (
            target && targets.get(target)
          ),
          Quota: quota && formatMib(quota),
          "Retention lock": plural(site.lock_hours, "hour"),
        }}
      />
    </Card>
  );
}

export function SiteStatus({ site }: { site: Site }) {
  if (!site.paired) return <Status tone="warning">Waiting for the other site</Status>;
  if (site.paused) return <Status tone="warning">Paused</Status>;
  if (isUnreachable(site)) return <Status tone="danger">{site.name} is unreachable</Status>;
  if (site.condition) return <Status tone="danger">Needs attention</Status>;
  if (!site.contact_at) return <Status tone="info">Connecting</Status>;
  return <Status tone="success">Connected</Status>;
}

function siteActions(site: Site): Action[] {
  return [
    {
      label: "Edit",
      icon: PencilIcon,
      operation: "site_update",
      dialog: <SiteEditForm site={site} />,
    },
    {
      label: "Create plan",
      icon: PlusIcon,
      operation: "recovery_plan_create",
      dialog: <RecoveryPlanForm />,
    },
    ...(site.paired ? [pauseAction(site), ...replicationActions(site)] : []),
    destructiveAction({
      verb: "Unpair",
      name: site.name,
      operation: "site_delete",
      description: "Revokes the site's credential. Remove its replicas first.",
      losses: [`Replication to and from ${site.name}`, "Its replication rules and recovery plans"],
      onSubmit: () => api("site_delete", { site: site.id }),
    }),
  ];
}

export function pauseAction({ id, name, paused }: Site): Action {
  const label = paused ? "Resume" : "Pause";
  const description = paused
    ? "Replication continues, and old recovery points expire again."
    : "Stops all contact with the site. Standbys and recovery points stay, and tests and unplanned failovers still work.";
  return {
    label,
    icon: paused ? PlayIcon : PauseIcon,
    operation: "site_update",
    dialog: (
      <FormDialog
        title={`${label} ${name}`}
        description={description}
        submit={label}
        onSubmit={() => api("site_update", { site: id, body: { paused: !paused } })}
      />
    ),
  };
}
