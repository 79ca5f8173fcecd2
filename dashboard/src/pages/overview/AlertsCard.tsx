import { ShieldCheckIcon, TriangleAlertIcon } from "lucide-react";
import type { ReactNode } from "react";
import { Link } from "wouter";
import type { Alert } from "~/api/generated/schema";
import { POLLED, useAllowed, useApi } from "~/api/queries";
import { OBJECT_KINDS, objectPath } from "~/components/ObjectLink";
import { QueryView } from "~/components/QueryView";
import { RemedyButton, type RemedyOperation } from "~/components/RemedyButton";
import { ConditionNotice } from "~/components/notices";
import { sentence } from "~/format/text";
import { formatDateTime } from "~/format/time";
import { paths } from "~/paths";
import { Card } from "~/ui/Card";
import { EmptyState } from "~/ui/placeholders";

export function AlertsCard() {
  const alerts = useApi("alert_list", {}, POLLED);
  const system = useApi("system_get", {}, POLLED).data;
  const conditions = (system?.conditions ?? []).filter(
    ({ code }) => !alerts.data?.items.some(({ id }) => id === `${code}/${system?.host}`),
  );
  return (
    <Card
      title="Alerts"
      actions={
        <Link className="button" href={paths.alerts}>
          Manage alerts
        </Link>
      }
    >
      <QueryView query={alerts}>
        {({ items }) =>
          items.length + conditions.length === 0 ? (
            <EmptyState icon={ShieldCheckIcon} title="No active alerts">
              Hosts, quorum, storage and VMs are monitored.
            </EmptyState>
          ) : (
            <ul className="items">
              {items.map((alert) => (
                <AlertItem key={alert.id} alert={alert} />
              ))}
            </ul>
          )
        }
      </QueryView>
      {conditions.map((condition) => (
        <ConditionNotice key={condition.code} condition={condition} />
      ))}
    </Card>
  );
}

/** The remedies of the alerts that name theirs only as a command. */
const OPERATIONS: Record<string, RemedyOperation> = {
  recovery_key_unsaved: "cluster_recovery_keys",
  pool_lost_writes: "survey_start",
};

export function AlertItem({ alert, children }: { alert: Alert; children?: ReactNode }) {
  const { silence, acknowledgement } = alert;
  const kind = OBJECT_KINDS.find((known) => known === alert.object_kind);
  const withImports = useAllowed()("import_plan_list") && alert.kind.startsWith("import_");
  const importsTab = alert.kind === "import_snapshot_left" ? "source-snapshots" : "plans";
  return (
    <li>
      <TriangleAlertIcon
        role="img"
        aria-label={alert.severity}
        data-tone={alert.severity === "critical" ? "danger" : "warning"}
      />
      <div className="grow">
        <strong>{sentence(alert.message)}</strong>
        <small>{sentence(alert.remedy?.text ?? alert.hint)}</small>
        {silence && (
          <small>
            Silenced by {silence.by} until {formatDateTime(silence.spec.ends_at)}:{" "}
            {silence.spec.reason}
          </small>
        )}
        {acknowledgement && (
          <small>
            Acknowledged by {acknowledgement.by}. {acknowledgement.comment}
          </small>
        )}
      </div>
      {withImports && (
        <Link className="button" href={paths.importsTab(importsTab)}>
          View imports
        </Link>
      )}
      <RemedyButton
        object={alert.object}
        remedy={alert.remedy ?? { operation: OPERATIONS[alert.kind] }}
        message={sentence(alert.message)}
      />
      {kind && alert.object && (
        <Link className="button" href={objectPath(kind, alert.object, alert.object_name ?? "")}>
          View
        </Link>
      )}
      {children}
    </li>
  );
}
