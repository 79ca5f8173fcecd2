// Fields that choose one of the cluster's objects by ID.

import { Link } from "wouter";
import { useBackupTargets, useUsableItems } from "~/api/access";
import type { ImageKind } from "~/api/generated/schema";
import { useAllowed, useItems } from "~/api/queries";
import { IMAGE_KIND_LABELS } from "~/format/labels";
import { paths } from "~/paths";
import { namedChoices, SelectField } from "~/ui/choice-fields";
import type { Binding } from "~/ui/use-form";

type ObjectFieldProps = Binding<string> & { label?: string; hint?: string; none?: string };
/** Offers what `project` can use. The default is the project in which objects are created. */
type OwnedFieldProps = ObjectFieldProps & { project?: string };

export function HostField(props: ObjectFieldProps) {
  const hosts = useItems("host_list").filter((host) => host.phase === "up" && !host.witness);
  if (!useAllowed()("host_list")) return null;
  return <SelectField label="Host" none="Automatic" choices={namedChoices(hosts)} {...props} />;
}

export function ResourcePoolField(props: ObjectFieldProps) {
  const choices = namedChoices(useItems("resource_pool_list"));
  if (!useAllowed()("resource_pool_list")) return null;
  return <SelectField label="Resource pool" none="Default" choices={choices} {...props} />;
}

export function NetworkField({ project, ...props }: OwnedFieldProps) {
  const networks = useUsableItems("network_list", project);
  return <SelectField label="Network" choices={namedChoices(networks)} {...props} />;
}

export function ImageField({ kind, project, ...props }: OwnedFieldProps & { kind: ImageKind }) {
  const images = useUsableItems("image_list", project).filter(
    (image) => image.kind === kind && image.phase === "ready",
  );
  return <SelectField label={IMAGE_KIND_LABELS[kind]} choices={namedChoices(images)} {...props} />;
}

export function VmField(props: ObjectFieldProps) {
  const vms = useItems("vm_list").toSorted((a, b) => a.name.localeCompare(b.name));
  return <SelectField label="VM" choices={namedChoices(vms)} {...props} />;
}

export function BackupTargetField(props: ObjectFieldProps) {
  const choices = namedChoices(useBackupTargets());
  const advice = useAllowed()("backup_target_create") ? (
    <Link className="link" href={paths.backupsTab("targets")}>
      Add a backup target first.
    </Link>
  ) : (
    "Ask an administrator for a backup target."
  );
  const hint = choices.length === 0 && !props.none && advice;
  return <SelectField label="Target" {...{ choices, hint }} {...props} />;
}
