import { LifeBuoyIcon, PauseIcon, PencilIcon, PlayIcon, ShieldIcon } from "lucide-react";
import { api } from "~/api/client";
import type { ProtectionRule, Site } from "~/api/generated/schema";
import { useApi, useNames } from "~/api/queries";
import { labelOf, SITE_POLLED, useChoices, useReplicas } from "~/api/sites";
import { destructiveAction } from "~/components/ConfirmDialog";
import { FormDialog } from "~/components/FormDialog";
import { ObjectLink } from "~/components/ObjectLink";
import { QueryView } from "~/components/QueryView";
import { RelativeTime } from "~/components/RelativeTime";
import { type Action, ActionButton, ActionMenu } from "~/components/actions";
import { ConditionNotice } from "~/components/notices";
import { plural, shortList } from "~/format/text";
import { formatMib } from "~/format/units";
import { replicationActions } from "~/forms/replica-change";
import { SiteEditForm, SitePairForm } from "~/forms/site-edit";
import { ruleValues, SiteProtectForm } from "~/forms/site-protect";
import { Card, Properties } from "~/ui/Card";
import { Status } from "~/ui/Status";
import { EmptyState } from "~/ui/placeholders";

export const pairAction: Action = {
  label: "Pair site",
  operation: "site_create",
  dialog: <SitePairForm />,
};

export function SiteList() {
  return (
    <QueryView query={useApi("site_list", {}, SITE_POLLED)}>
      {({ items }) =>
        items.length === 0 ? (
          <EmptyState icon={LifeBuoyIcon} title="No sites yet">
            Pair this cluster with another to replicate VMs in either direction.
          </EmptyState>
        ) : (
          items.map((site) => <SiteCard key={site.id} site={site} />)
        )
      }
    </QueryView>
  );
}

function SiteCard({ site }: { site: Site }) {
  const targets = useNames("backup_target_list");
  const projects = useNames("project_list");
  const vms = useChoices(useReplicas(site.id));
  const { name, host, target, quota, contact_at, bandwidth_mib_per_second: bandwidth } = site;

  function describe(rule: ProtectionRule) {
    const values = ruleValues(rule);
    const selected = [
      ...(rule.tags ?? []).map((tag) => `tag ${tag}`),
      ...values.projects.map((id) => `project ${projects.get(id) ?? id}`),
      ...values.vms.map((id) => labelOf(vms, id)),
    ];
    const settings = `RPO ${values.rpo_minutes} min, ${plural(values.keep_points, "point")}`;
    return `${shortList(selected, 10)} (${settings}${values.quiesce ? ", quiesced" : ""})`;
  }

  return (
    <Card
      title={name}
      actions={
        <>
          <ActionButton
            label="Replicate VMs"
            icon={ShieldIcon}
            operation="site_update"
            whyNot={site.paired ? undefined : "Enter the pairing code at the other site first."}
            dialog={<SiteProtectForm site={site} />}
          />
          <ActionMenu name={name} actions={() => siteActions(site)} />
        </>
      }
    >
      <ConditionNotice condition={site.condition} />
      <Properties
        values={{
          Status: <SiteStatus site={site} />,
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

function SiteStatus({ site }: { site: Site }) {
  if (!site.paired) return <Status tone="warning">Waiting for the other site</Status>;
  if (site.paused) return <Status tone="warning">Paused</Status>;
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
    ...(site.paired ? [pauseAction(site), ...replicationActions({ site })] : []),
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

function pauseAction({ id, name, paused }: Site): Action {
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
