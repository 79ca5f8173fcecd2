import { SettingsIcon } from "lucide-react";
import { type ReactNode, useEffect, useRef, useState } from "react";
import { useWhyNot, vmSubject } from "~/api/availability";
import { hasCode } from "~/api/errors";
import type { Vm, VmDifference } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { accepted, FormDialog } from "~/components/FormDialog";
import type { Action } from "~/components/actions";
import { ErrorNotice } from "~/components/notices";
import { track } from "~/components/track";
import { plural } from "~/format/text";
import { atNextStart } from "~/forms/next-start";
import { Button } from "~/ui/Button";
import { InfoDialog } from "~/ui/Dialog";
import { Notice } from "~/ui/Notice";
import { Checkbox } from "~/ui/choice-fields";
import { whilePageIsOpen } from "~/ui/unload-guard";
import type { Timing } from "./controls";
import { DiskList, NicList } from "./devices";
import type { Device } from "./draft";
import { isSize } from "./plan";
import { describeBlockers, RestartRequired, save } from "./save";
import { AvailabilityFields, BootFields, ComputeFields, GeneralFields } from "./sections";
import { OptionFields, SizeFields } from "./sections";
import { type Editor, useEditor } from "./use-editor";
import { cdromKey, hasGuest } from "./values";

type Section = keyof ReturnType<typeof sectionsOf>;

/** Opens the sheet, at `section` if there is one. */
export const editSettingsAction = (vm: Vm, section?: Section): Action => ({
  label: section ? "Edit" : "Edit settings",
  icon: section ? undefined : SettingsIcon,
  operation: "vm_update",
  dialog: <VmSettingsSheet id={vm.id} section={section} />,
});

function VmSettingsSheet({ id, section }: { id: string; section?: Section }) {
  // The cached VM can predate the previous save.
  const query = useApi("vm_get", { vm: id }, { staleTime: 0 });
  if (!query.isFetchedAfterMount) return null;
  if (query.data) return <Sheet vm={query.data} first={section} />;
  return (
    <InfoDialog title="Edit settings">
      <ErrorNotice error={query.error} />
    </InfoDialog>
  );
}

function Sheet({ vm, first }: { vm: Vm; first?: Section }) {
  const editor = useEditor(vm);
  const { draft, options, timings } = editor;
  // Only a save finds out whether a new disk has a slot, because its volume must exist for that.
  const [refused, setRefused] = useState<{ blockers: VmDifference[]; devices: string }>();
  const devices = JSON.stringify([draft.disks, draft.nics]);
  const blockers = refused?.devices === devices ? refused.blockers : editor.blockers;
  const whyNoRestart = useWhyNot(vmSubject(vm))("vm_reboot", "reboot");
  const conflict = editor.hasConflict ? "Review the other change first." : undefined;
  const unchanged = timings.length === 0 ? "Nothing has changed." : undefined;
  const title = `Edit settings of ${vm.name}`;

  async function submit(restart: boolean) {
    const deferResize = restart || options.deferResize;
    try {
      const saved = save(draft, { ...options, deferResize, restart });
      await accepted(whilePageIsOpen(saved));
      void track(title, whilePageIsOpen((await saved)()));
    } catch (error) {
      if (error instanceof RestartRequired) setRefused({ blockers: error.blockers, devices });
      throw error;
    }
  }

  const restart = {
    label: "Save and restart",
    whyNot: whyNoRestart ?? conflict ?? (vm.pending ? undefined : unchanged),
    onSubmit: () => submit(true),
  };
  return (
    <FormDialog
      sheet
      edited={!unchanged}
      title={title}
      summary={summarize(timings)}
      whyNot={
        conflict ?? unchanged ?? (blockers.length > 0 ? "These changes need a restart." : undefined)
      }
      alternative={hasGuest(vm) ? restart : undefined}
      onSubmit={() => submit(false)}
    >
      <Sections editor={editor} first={first} />
      {editor.hasConflict && (
        <Notice
          tone="warning"
          title="The VM's settings changed while you were editing"
          action={<Button onClick={editor.acceptConflict}>Continue</Button>}
        >
          The sheet now shows the new settings with your edits. Check them before you save.
        </Notice>
      )}
      {blockers.length > 0 && (
        <Notice tone="warning" title={`The VM must restart to ${describeBlockers(blockers)}.`}>
          This cannot be stored for the next start. If the guest does not shut down, it keeps
          running and nothing is saved.
        </Notice>
      )}
      {!hasCode(editor.error, "revision_conflict") && <ErrorNotice error={editor.error} />}
    </FormDialog>
  );
}

function summarize(timings: Timing[]) {
  const count = (timing: Timing) => timings.filter((it) => it === timing).length;
  const parts = (["now", "at the next start", "needs a restart"] as const)
    .filter(count)
    .map((timing) => `${count(timing)} ${timing}`);
  const total = timings.length > 0 ? plural(timings.length, "change") : "No changes";
  return parts.length > 0 ? `${total}: ${parts.join(", ")}` : total;
}

function Sections({ editor, first }: { editor: Editor; first?: Section }) {
  const sections = Object.entries<ReactNode>(sectionsOf(editor));
  const root = useRef<HTMLDivElement>(null);
  useEffect(() => {
    // The dialog first focuses its first control.
    const timer = setTimeout(() => first && goTo(root.current, first));
    return () => clearTimeout(timer);
  }, [first]);
  return (
    <div className="sheet-layout" ref={root}>
      <nav aria-label="Settings">
        {sections.map(([title]) => (
          <button key={title} type="button" onClick={() => goTo(root.current, title)}>
            {title}
          </button>
        ))}
      </nav>
      <div
        // The browser cannot point at an invalid field inside closed details.
        onInvalidCapture={({ target }) =>
          (target as Element).closest("details")?.setAttribute("open", "")
        }
      >
        {sections.map(([title, fields]) => (
          <section key={title} className="stack" aria-label={`${title} settings`} tabIndex={-1}>
            <h2>{title}</h2>
            {fields}
          </section>
        ))}
      </div>
    </div>
  );
}

function goTo(root: Element | null, title: string) {
  const section = root?.querySelector<HTMLElement>(`section[aria-label="${title} settings"]`);
  section?.focus({ preventScroll: true });
  section?.scrollIntoView();
}

function sectionsOf(editor: Editor) {
  const { bind, draft, nameOf } = editor;
  const vm = atNextStart(draft.vm);
  const canHotPlug = hasGuest(vm) && (draft.vm.vcpus_max || draft.vm.memory_max);
  const choice = (device: Device, noun: string, canBoot = true) => ({
    value: device.key,
    label: device.current ? `${noun} ${nameOf(device)}` : nameOf(device),
    disabled: device.values.removed || !canBoot,
  });
  const bootDevices = [
    ...draft.disks.map((disk) => choice(disk, "Disk")),
    ...(vm.cdroms ?? []).map((_, it) => ({ value: cdromKey(it), label: `CD-ROM drive ${it}` })),
    // The BIOS has no network boot.
    ...draft.nics.map((nic) => choice(nic, "Adapter", draft.settings.values.firmware !== "bios")),
  ];
  return {
    General: <GeneralFields bind={bind} />,
    "CPU and memory": (
      <>
        <SizeFields bind={bind} />
        {canHotPlug && draft.settings.edited.some(isSize) && (
          <Checkbox
            label="Resize at the next start"
            hint="For a guest that does not support hot-add or hot-remove."
            {...editor.deferResize}
          />
        )}
        <ComputeFields bind={bind} />
      </>
    ),
    Disks: <DiskList editor={editor} />,
    "Network adapters": <NicList editor={editor} />,
    Boot: <BootFields bind={bind} vm={vm} devices={bootDevices} />,
    Availability: <AvailabilityFields bind={bind} />,
    Options: <OptionFields bind={bind} vm={vm} />,
  };
}
