import * as Ariakit from "@ariakit/react";
import { useQueries } from "@tanstack/react-query";
import {
  BookmarkIcon,
  DatabaseIcon,
  Disc3Icon,
  HardDriveIcon,
  MonitorIcon,
  NetworkIcon,
  ServerIcon,
} from "lucide-react";
import { type ReactNode, useState } from "react";
import { navigate } from "wouter/use-browser-location";
import { useWhyNot } from "~/api/availability";
import type { Vm } from "~/api/generated/schema";
import { apiQuery, useAllowed, useItems } from "~/api/queries";
import { addressesOf, useVmUsage, vmMatcher } from "~/api/vm-usage";
import { OBJECT_KINDS, objectPath } from "~/components/ObjectLink";
import { type Action, runAction } from "~/components/actions";
import { humanize, searchMatcher } from "~/format/text";
import {
  createNetworkAction,
  createVmAction,
  createVolumeAction,
  importOvaAction,
  uploadImageAction,
} from "~/forms/create-actions";
import { nameOfAll } from "~/pages/vms/apply-to-all";
import { useSavedViews } from "~/pages/vms/saved-views";
import { actionLabels, useVmActions } from "~/pages/vms/vm-actions";
import { closeDialog, Modal } from "~/ui/Dialog";
import { mayLeavePage } from "~/ui/input-guard";
import { EmptyLine } from "~/ui/placeholders";
import { useStore } from "~/ui/store";
import { ACCOUNT_ACTIONS } from "./account-actions";
import { type Destination, useDestinations } from "./navigation";
import { currentVms, findByName, parseVmCommand } from "./vm-commands";
import { OTHER_WORDS } from "./vsphere-words";

interface Command extends Action {
  detail?: ReactNode;
  /** Other names by which the command is found. */
  words?: string[];
}

const RESULTS_PER_KIND = 6;
const KIND_ICONS = {
  vm: MonitorIcon,
  host: ServerIcon,
  volume: HardDriveIcon,
  image: Disc3Icon,
  network: NetworkIcon,
  pool: DatabaseIcon,
};

const visit = (href: string) => mayLeavePage() && navigate(href);

const allCommands = (destinations: Destination[]): Command[] => [
  { ...createVmAction, words: ["New virtual machine"] },
  { ...importOvaAction, words: ["Deploy OVF template"] },
  ...destinations.map(({ label, icon, href, key }) => ({
    label,
    icon,
    detail: key && <kbd>G {key.toUpperCase()}</kbd>,
    words: OTHER_WORDS[href],
    run: () => visit(href),
  })),
  createNetworkAction,
  createVolumeAction,
  uploadImageAction,
  ...ACCOUNT_ACTIONS,
];

export function CommandPalette() {
  const [search, setSearch] = useState("");
  const commands = useCommands(search.trim());
  const { targets, labels } = useVmCommand(search);
  return (
    <Modal className="dialog palette" aria-label="Command palette">
      <Ariakit.ComboboxProvider open setValue={setSearch} includesBaseElement={false}>
        <Ariakit.Combobox
          autoSelect="always"
          aria-label="Command"
          placeholder="Search for a page, an object, an address or a command…"
          onKeyDown={({ key }) => key === "Escape" && closeDialog()}
        />
        <Ariakit.ComboboxList aria-label="Results">
          {commands.map((command, index) => (
            <CommandItem key={`${index} ${command.label}`} {...command} />
          ))}
          {targets.map((vms) => (
            <VmCommands key={vms[0]?.id} vms={vms} labels={labels} />
          ))}
        </Ariakit.ComboboxList>
        {commands.length + targets.length === 0 && (
          <EmptyLine>
            No results. To act on a VM, type the action and then its name, as in “reboot web”.
          </EmptyLine>
        )}
      </Ariakit.ComboboxProvider>
    </Modal>
  );
}

function CommandItem({ icon: Icon, ...command }: Command) {
  return (
    <Ariakit.ComboboxItem
      className="menu-item"
      data-danger={command.danger}
      disabled={!!command.whyNot}
      accessibleWhenDisabled
      focusOnHover
      blurOnHoverEnd={false}
      onClick={() => {
        closeDialog();
        runAction(command);
      }}
    >
      {Icon && <Icon />}
      <span className="grow">{command.label}</span>
      <small>{command.whyNot ?? command.detail}</small>
    </Ariakit.ComboboxItem>
  );
}

function VmCommands({ vms, labels }: { vms: Vm[]; labels: string[] }) {
  const actions = useVmActions(vms).flat();
  return labels.map((label) => {
    const action = actions.find((it) => it.label === label) ?? {
      whyNot: vms.length > 1 ? "Select only one VM." : "The VM is already replicated.",
    };
    return <CommandItem key={label} {...action} label={`${label}: ${nameOfAll(vms)}`} />;
  });
}

/** The actions that the search names, and each VM or selection for which to offer them. */
function useVmCommand(search: string) {
  const [all, current] = [useItems("vm_list"), useStore(currentVms)];
  const sites = useItems("site_list").filter(({ paired }) => paired);
  const sample = current[0] ?? all[0];
  const command = sample && parseVmCommand(search, actionLabels(sample, sites));
  if (!command) return { targets: [], labels: [] };
  const targets = command.name ? findByName(all, command.name).map((vm) => [vm]) : [current];
  return { targets: targets.filter((vms) => vms.length > 0), labels: command.labels };
}

function useCommands(search: string): Command[] {
  const whyNot = useWhyNot();
  const allowed = useAllowed();
  const kinds = OBJECT_KINDS.filter((kind) => allowed(`${kind}_list`));
  const lists = useQueries({ queries: kinds.map((kind) => apiQuery(`${kind}_list`)) });
  const matches = searchMatcher(search);
  const usage = useVmUsage();
  const views = useSavedViews().map(({ name, href }): Command => ({
    label: name,
    icon: BookmarkIcon,
    detail: "Saved view",
    run: () => visit(href),
  }));
  const commands = [...allCommands(useDestinations()), ...views];
  const available = commands.filter(({ operation }) => !whyNot(operation));
  if (!search) return available;

  const byLabel = available.filter(({ label }) => matches(label));
  const byWord = available.flatMap((command) => {
    const word = command.words?.find(matches);
    return word && !matches(command.label) ? [{ ...command, detail: word }] : [];
  });
  const matchesVm = vmMatcher(search, usage);
  const objects = kinds.flatMap((kind, index) => {
    const items: { id: string; name: string }[] = lists[index]?.data?.items ?? [];
    const byName = items.filter(({ name }) => matches(name));
    const found =
      kind === "vm" ? new Set([...byName, ...(items as Vm[]).filter(matchesVm)]) : byName;
    return [...found].slice(0, RESULTS_PER_KIND).map((item) => {
      const address = kind === "vm" && addressesOf(item as Vm, usage.get(item.id))[0];
      const note = kind === "vm" && (item as Vm).needs_source && "needs source";
      return {
        label: item.name,
        icon: KIND_ICONS[kind],
        detail: [humanize(kind), address, note].filter(Boolean).join(", "),
        run: () => visit(objectPath(kind, item.id, item.name)),
      };
    });
  });
  return [...byLabel, ...objects, ...byWord];
}
