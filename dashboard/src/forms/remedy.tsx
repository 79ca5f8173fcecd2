import { api } from "~/api/client";
import { useApi, useItems } from "~/api/queries";
import { useReplicas } from "~/api/sites";
import { FormDialog } from "~/components/FormDialog";
import type { RemedyOperation } from "~/components/RemedyButton";
import { powerAction } from "~/pages/vms/power-actions";
import { POWER_OFF } from "~/pages/vms/power-verbs";
import { ConfirmRestoreForm } from "./cluster-restore";
import { PoolEvacuateForm } from "./pool-evacuate";
import { RecoveryKeysForm } from "./recovery-keys";
import { RecoveryPlanForm } from "./recovery-plan-edit";
import { replicationAction } from "./replica-change";
import { SiteEditForm } from "./site-edit";
import { surveyAction } from "./survey";
import { FirmwareStateForm } from "./vm-firmware-state";

interface Props {
  operation: RemedyOperation;
  id: string;
  message: string;
}

/** The form of an operation, for the object `id` or for its site or plan. */
export function RemedyForm({ operation, id, message }: Props) {
  const plan = useItems("recovery_plan_list").find((it) =>
    [it.id, ...it.selected_vms].includes(id),
  );
  const siteId = useReplicas().find(({ vm }) => vm === id)?.site ?? plan?.spec.site ?? id;
  const site = useItems("site_list").find((it) => it.id === siteId);
  const pool = useItems("pool_list").find((it) => it.id === id);
  const vm = useApi("vm_get", { vm: id }, { enabled: operation === "vm_kill" }).data;
  async function move() {
    const volume = (await api("vm_get", { vm: id })).disks[0]?.volume ?? "";
    const { pool } = await api("volume_get", { volume });
    return api("volume_move", { volume, body: { pool } });
  }
  return {
    site_allow_start: site && replicationAction("site_allow_start", { site, vms: [id] }).dialog,
    site_update: site && <SiteEditForm site={site} />,
    recovery_plan_update: plan && <RecoveryPlanForm plan={plan} />,
    volume_move: (
      <FormDialog title="Move VM state" description={message} submit="Move" onSubmit={move} />
    ),
    pool_evacuate: pool && <PoolEvacuateForm pool={pool} />,
    restore_confirm: <ConfirmRestoreForm />,
    vm_firmware_state_set: <FirmwareStateForm vm={id} conflict={message} />,
    vm_kill: vm && powerAction(vm, POWER_OFF).dialog,
    cluster_recovery_keys: <RecoveryKeysForm />,
    survey_start: pool && surveyAction(pool).dialog,
  }[operation];
}
