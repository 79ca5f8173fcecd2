import { useMutation } from "@tanstack/react-query";
import { SearchIcon } from "lucide-react";
import { api } from "~/api/client";
import type { LunScan, VisibleLun } from "~/api/generated/schema";
import { useItems, useNames } from "~/api/queries";
import { ErrorNotice } from "~/components/notices";
import { HostField } from "~/components/object-fields";
import { formatBytes } from "~/format/units";
import { Button } from "~/ui/Button";
import { Notice } from "~/ui/Notice";
import { CheckboxGroup } from "~/ui/choice-fields";
import { useForm } from "~/ui/use-form";
import { type LunChoice, lunsWithData, whyNotChosen } from "./pool-lun-choice";

const NOTHING: LunChoice = { luns: [], erase: [] };

/** Scans only on request, because a scan logs in to the target. */
export function useLunPicker(request: LunScan, attach = false) {
  const firstUp = useItems("host_list").find(({ phase, witness }) => phase === "up" && !witness);
  const where = useForm({ host: firstUp?.id ?? "" });
  const form = useForm(NOTHING);
  const scan = useMutation({
    mutationFn: (body: LunScan) => api("host_lun_scan", { host: where.values.host, body }),
  });
  // LUNs and consent apply only to the target that was scanned.
  const isCurrent = JSON.stringify(scan.variables) === JSON.stringify(request);
  const visible = isCurrent ? scan.data?.luns : undefined;
  const choice = visible ? form.values : NOTHING;
  return {
    host: where.bind("host"),
    attach,
    visible,
    choice,
    set: form.set,
    error: scan.error,
    isScanning: scan.isPending,
    whyNot: whyNotChosen(visible ?? [], choice, attach),
    scan() {
      form.set(NOTHING);
      scan.mutate(request);
    },
  };
}

export function LunPicker(picker: ReturnType<typeof useLunPicker>) {
  const { host, attach, visible, choice, set } = picker;
  const pools = useNames("pool_list");
  const withData = attach ? [] : lunsWithData(visible ?? [], choice.luns);
  const lunChoice = ({ wwid, size_bytes, vendor, paths, contents, pool }: VisibleLun) => ({
    value: wwid,
    label: `${wwid} · ${formatBytes(size_bytes)}`,
    detail: [
      pool ? `Used by ${pools.get(pool) ?? "a pool"}` : (contents ?? "Blank"),
      vendor,
      paths === 1 ? "1 path" : `${paths} paths`,
    ].join(" · "),
    disabled: !!pool || (attach && !contents),
  });
  return (
    <>
      <HostField label="Scan from host" none={undefined} {...host} />
      <div className="row">
        <Button
          icon={SearchIcon}
          busy={picker.isScanning}
          whyNot={host.value ? undefined : "Choose a host."}
          onClick={picker.scan}
        >
          Scan for LUNs
        </Button>
      </div>
      <ErrorNotice error={picker.error} />
      {visible && (
        <CheckboxGroup
          label="LUNs"
          choices={visible.map(lunChoice)}
          value={choice.luns}
          onChange={(luns) => set({ luns, erase: choice.erase.filter((it) => luns.includes(it)) })}
        />
      )}
      {withData.length > 0 && (
        <Notice tone="warning" title="You will lose the data on these LUNs">
          <CheckboxGroup
            label="Confirm each LUN"
            choices={withData.map((lun) => ({ ...lunChoice(lun), label: `Erase ${lun.wwid}` }))}
            value={choice.erase}
            onChange={(erase) => set({ erase })}
          />
        </Notice>
      )}
    </>
  );
}
