// Selects disks on all hosts for a replicated pool.

import { useQueries, type UseQueryResult } from "@tanstack/react-query";
import { useState } from "react";
import { describeError } from "~/api/errors";
import type { HostDisk, PoolDisk } from "~/api/generated/schema";
import { apiQuery, useItems } from "~/api/queries";
import { sentence } from "~/format/text";
import { formatBytes } from "~/format/units";
import { Notice } from "~/ui/Notice";
import { Checkbox, CheckboxGroup } from "~/ui/choice-fields";
import { Skeleton } from "~/ui/placeholders";
import {
  type Candidate,
  candidatesOf,
  spareDisks,
  toChoices,
  whyIncomplete,
} from "./pool-disk-choice";

interface PickerOptions {
  enabled?: boolean;
  /** The disks that the pool already has. */
  members?: PoolDisk[];
  /** Narrows the spare disks to those that start out selected. */
  preselect?: (spare: Candidate[]) => Candidate[];
}

export type DiskSelection = ReturnType<typeof useDiskSelection>;

export function useDiskSelection({ enabled = true, members = [], preselect }: PickerOptions) {
  const [toggled, setToggled] = useState<Record<string, boolean>>({});
  const [consents, setConsents] = useState<string[]>([]);
  const hosts = useItems("host_list")
    .filter(({ phase, witness }) => phase !== "pending" && !witness)
    .toSorted((a, b) => a.name.localeCompare(b.name, "en", { numeric: true }));
  const queries = useQueries({
    queries: hosts.map(({ id, phase }) => ({
      ...apiQuery("host_disk_list", { host: id }),
      enabled: enabled && phase !== "silent",
      staleTime: 0,
    })),
  }) as UseQueryResult<{ items: HostDisk[] }>[];

  const groups = hosts.map((host, index) => {
    const { data, error, isLoading } = queries[index] ?? {};
    const problem =
      host.phase === "silent" ? "The host is unreachable." : error && describeError(error).message;
    const candidates = problem ? [] : candidatesOf(host, data?.items ?? [], members);
    return { host, problem, isLoading, candidates };
  });
  const usable = groups
    .flatMap(({ candidates }) => candidates)
    .filter(({ whyNot }) => enabled && !whyNot);
  const proposed = preselect?.(spareDisks(usable)) ?? spareDisks(usable);
  const chosen = usable.filter((it) => toggled[it.key] ?? proposed.includes(it));
  const isLoading = groups.some((group) => group.isLoading);

  return {
    groups,
    chosen,
    isLoading,
    consent: { value: consents, onChange: setConsents },
    choices: toChoices(chosen, consents),
    whyNot: isLoading ? "The hosts' disks are being listed." : whyIncomplete(chosen, consents),
    toggle({ key }: Candidate, on: boolean) {
      setToggled({ ...toggled, [key]: on });
      setConsents(consents.filter((other) => other !== key));
    },
  };
}

export function DiskPicker({ groups, chosen, consent, toggle }: DiskSelection) {
  const withData = chosen.filter(({ disk }) => !disk.blank);
  return (
    <>
      <div className="disk-picker">
        {groups.map(({ host, problem, isLoading, candidates }) => (
          <fieldset key={host.id}>
            <legend>{host.name}</legend>
            {isLoading && <Skeleton />}
            {!isLoading && candidates.length === 0 && <small>{problem ?? "No other disks."}</small>}
            {candidates.map((it) => (
              <Checkbox
                key={it.key}
                label={`${it.disk.name} · ${formatBytes(it.disk.size_bytes)}`}
                hint={[it.disk.model, it.whyNot ?? sentence(it.disk.content)]
                  .filter(Boolean)
                  .join(" · ")}
                disabled={!!it.whyNot}
                value={chosen.includes(it)}
                onChange={(on) => toggle(it, on)}
              />
            ))}
          </fieldset>
        ))}
      </div>
      {withData.length > 0 && (
        <Notice tone="warning" title="You will lose the data on these disks">
          <CheckboxGroup
            label="Confirm each disk"
            choices={withData.map(({ key, host, id, disk }) => ({
              value: key,
              label: `Erase ${disk.name} on ${host.name}`,
              detail: `${id} · ${sentence(disk.content)}`,
            }))}
            {...consent}
          />
        </Notice>
      )}
    </>
  );
}
