import { Link } from "wouter";
import type { Remedy } from "~/api/generated/schema";
import { paths } from "~/paths";
import { closeDialog, openDialog } from "~/ui/Dialog";
import { ActionButton } from "./actions";

const LABELS = {
  site_allow_start: "Allow start",
  site_update: "Edit site",
  recovery_plan_update: "Edit mappings",
  volume_move: "Move VM state",
  pool_evacuate: "Evacuate again",
  restore_confirm: "Review",
  vm_firmware_state_set: "Select state",
  vm_kill: "Power off",
  cluster_recovery_keys: "Show keys",
  survey_start: "Survey pool",
};
export type RemedyOperation = keyof typeof LABELS;

/** `object` is the ID of the object that reports the problem. */
export interface Problem {
  remedy?: Partial<Remedy> | null;
  object?: string | null;
  message?: string;
}

export function RemedyButton({
  remedy,
  object,
  message = "",
  variant,
}: Problem & { variant?: "primary" }) {
  const operation = remedy?.operation as RemedyOperation;
  async function open() {
    const { RemedyForm } = await import("~/forms/remedy");
    openDialog(<RemedyForm operation={operation} id={object ?? ""} message={message} />);
  }
  if (operation in LABELS && (object || /^(restore|cluster)_/.test(operation)))
    return <ActionButton label={LABELS[operation]} {...{ operation, variant }} run={open} />;
  if (!/^(site|replica|recovery)_/.test(operation)) return null;
  return (
    <Link className="button" href={paths.siteRecovery} onClick={closeDialog}>
      Open site recovery
    </Link>
  );
}
