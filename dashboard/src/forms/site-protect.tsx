import { ArrowUpIcon, ShieldIcon } from "lucide-react";
import { api } from "~/api/client";
import type { ProtectionRule, Site } from "~/api/generated/schema";
import { useItems } from "~/api/queries";
import { useClusterChoices } from "~/api/sites";
import { FormDialog } from "~/components/FormDialog";
import type { Action } from "~/components/actions";
import { splitList } from "~/format/text";
import { Button } from "~/ui/Button";
import { FieldRow } from "~/ui/Field";
import { ListEditor } from "~/ui/ListEditor";
import { SearchableChecks } from "~/ui/SearchableChecks";
import { Checkbox, namedChoices } from "~/ui/choice-fields";
import { NumberField } from "~/ui/number-fields";
import { useForm } from "~/ui/use-form";
import { TagsField } from "./checked-fields";

/** A rule with the API's defaults. */
export const ruleValues = (rule: ProtectionRule) => ({
  vms: rule.vms ?? [],
  tags: rule.tags?.join(", ") ?? "",
  projects: rule.projects ?? [],
  rpo_minutes: rule.rpo_minutes ?? 15,
  keep_points: rule.keep_points ?? 24,
  quiesce: rule.quiesce ?? false,
});

/** Edits a site's rules. With `vm`, begins with a new rule for that VM. */
export const replicateAction = (site: Site, vm?: string): Action => ({
  label: vm ? `Replicate to ${site.name}` : "Replicate VMs",
  icon: ShieldIcon,
  operation: "site_update",
  whyNot: site.paired ? undefined : "Enter the pairing code at the other site first.",
  dialog: <SiteProtectForm site={site} vm={vm} />,
});

function SiteProtectForm({ site, vm }: { site: Site; vm?: string }) {
  const vms = useClusterChoices("vm_list");
  const projects = namedChoices(useItems("project_list"));
  const blank = ruleValues({});
  const initial = [...(vm ? [{ vms: [vm] }] : []), ...site.rules].map(ruleValues);
  const { values, bind, set } = useForm({ rules: initial.length > 0 ? initial : [blank] });
  const rules = values.rules
    .map((rule) => ({ ...rule, tags: splitList(rule.tags) }))
    .filter((rule) => rule.vms.length + rule.tags.length + rule.projects.length > 0);
  const moveFirst = (rule: typeof blank) =>
    set({ rules: [rule, ...values.rules.filter((other) => other !== rule)] });
  return (
    <FormDialog
      wide
      title={`Set replication rules for ${site.name}`}
      description="The first rule that selects a VM applies. If you deselect a VM, the other site keeps its standby until you remove the replica there."
      whyNot={rules.length + site.rules.length === 0 ? "Select a VM, tag or project." : undefined}
      onSubmit={() =>
        api("site_update", { site: site.id, body: { rules, revision: site.revision } })
      }
    >
      <ListEditor noun="rule" blank={blank} {...bind("rules")}>
        {(rule) => (
          <>
            <SearchableChecks label="VMs" choices={vms} {...rule.bind("vms")} />
            <TagsField
              hint="Also replicates every VM that has one of these tags. Separate tags with commas."
              {...rule.bind("tags")}
            />
            <SearchableChecks
              label="All VMs in these projects"
              choices={projects}
              {...rule.bind("projects")}
            />
            <FieldRow>
              <NumberField
                label="Recovery point objective (minutes)"
                min={5}
                max={10080}
                {...rule.bind("rpo_minutes")}
              />
              <NumberField
                label="Recovery points to keep"
                max={200}
                {...rule.bind("keep_points")}
              />
            </FieldRow>
            <Checkbox label="Freeze file systems with the guest agent" {...rule.bind("quiesce")} />
            {rule.values !== values.rules[0] && (
              <Button icon={ArrowUpIcon} onClick={() => moveFirst(rule.values)}>
                Apply this rule first
              </Button>
            )}
          </>
        )}
      </ListEditor>
    </FormDialog>
  );
}
