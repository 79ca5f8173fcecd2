import { useState } from "react";
import { navigate } from "wouter/use-browser-location";
import { useWhyNot } from "~/api/availability";
import { api } from "~/api/client";
import { useApi, useItems } from "~/api/queries";
import { Page } from "~/components/Page";
import { QueryView } from "~/components/QueryView";
import { TimeZoneField } from "~/components/TimeZoneField";
import { Wizard } from "~/components/Wizard";
import { AntiSpoofingQuestion } from "~/forms/import-anti-spoofing";
import { MappingFields } from "~/forms/import-plan-fields";
import { SourceVmTable } from "~/pages/imports/SourceVmTable";
import { paths } from "~/paths";
import { DryRun, isBlocked } from "./DryRun";
import { mappingsFor, planRequest, useDraft } from "./draft";
import { OptionsStep, SourceStep } from "./steps";

const STEPS = ["Source", "VMs", "Mappings", "Options", "Dry run"] as const;

export function ImportCreatePage() {
  const form = useDraft();
  const { values, bind, set } = form;
  const [position, setPosition] = useState(0);
  const step = STEPS[position];
  const forbidden = useWhyNot()("import_plan_create");
  const networks = useItems("network_list");
  const listing = useApi(
    "import_source_vm_list",
    { source: values.source },
    { enabled: step === "VMs" },
  );
  const ids = new Set(values.vms);
  const chosen = listing.data?.items.filter(({ id }) => ids.has(id)) ?? [];
  const body = planRequest(values);
  const preview = useApi(
    "import_plan_preview",
    // The report is the same whether or not blocked VMs are left out.
    { body: { ...body, skip_blocked: false } },
    { enabled: step === "Dry run", staleTime: 0 },
  );

  function whyNot() {
    if (step === "VMs" && chosen.length === 0) return "Select at least one VM.";
    if (step !== "Dry run") return undefined;
    if (!preview.data || preview.isFetching) return "The dry run has no result yet.";
    if (preview.data.vms.every(isBlocked)) return "Every VM is blocked.";
    const refused = preview.data.vms.some(isBlocked) && !values.skip_blocked;
    return refused ? "Remove the causes, or leave out the blocked VMs." : undefined;
  }

  function go(next: number) {
    // A source that was proposed must not change when another one is added.
    if (step === "Source") set({ source: values.source });
    if (step === "VMs" && next > position) {
      const mappings = mappingsFor(chosen, values.mappings, networks);
      set({ mappings, vms: chosen.map(({ id }) => id) });
    }
    setPosition(next);
  }

  return (
    <Page
      title="Create plan"
      parent={{ label: "Imports", href: paths.imports }}
      description="Nothing changes on the source until you start a copy or a cutover."
    >
      <Wizard
        titles={STEPS}
        position={{ value: position, onChange: go }}
        submit="Create plan"
        whyNot={forbidden ?? whyNot()}
        wide={step === "VMs" || step === "Dry run"}
        onFinish={async () => {
          const plan = await api("import_plan_create", { body });
          navigate(paths.importPlan(plan.id));
        }}
      >
        {step === "Source" && <SourceStep {...form} />}
        {step === "VMs" && (
          <QueryView query={listing}>
            {({ items }) => <SourceVmTable vms={items} chosen={bind("vms")} />}
          </QueryView>
        )}
        {step === "Mappings" && <MappingFields vms={chosen} {...bind("mappings")} />}
        {step === "Options" && <OptionsStep {...form} />}
        {step === "Dry run" && (
          <>
            <AntiSpoofingQuestion
              portGroups={preview.data?.port_groups}
              {...bind("anti_spoofing")}
            />
            {chosen.some(({ os }) => os?.startsWith("windows")) && (
              <TimeZoneField none="Choose for the Windows guests" {...bind("time_zone")} />
            )}
            <QueryView query={preview}>{(data) => <DryRun preview={data} form={form} />}</QueryView>
          </>
        )}
      </Wizard>
    </Page>
  );
}
