import { api } from "~/api/client";
import type { Pool, PoolKind } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { FormDialog } from "~/components/FormDialog";
import { FieldRow } from "~/ui/Field";
import { Checkbox } from "~/ui/choice-fields";
import { ListField, TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";
import { NameField } from "./checked-fields";
import { RebuildDelayField, ReserveField } from "./pool-replicated-fields";

export function PoolEditForm({ pool }: { pool: Pool }) {
  const nfs = "nfs" in pool.kind ? pool.kind.nfs : undefined;
  const ceph = "ceph_rbd" in pool.kind ? pool.kind.ceph_rbd : undefined;
  const san = "shared_lun" in pool.kind ? pool.kind.shared_lun : undefined;
  const iscsi = "iscsi" in pool.kind ? pool.kind.iscsi : san?.iscsi;
  const nvme = san?.nvme_tcp;
  const replicated = "replicated" in pool.kind ? pool.kind.replicated : undefined;
  const settings = useForm(replicated ?? {});
  const own = useForm({ name: pool.name });
  const { values, changes, bind } = useForm({
    server: nfs?.server ?? "",
    export: nfs?.export ?? "",
    monitors: ceph?.monitors ?? [],
    portals: (iscsi ?? nvme)?.portals ?? [],
    user: (ceph ?? iscsi)?.user ?? "",
    secret: "",
    mutual_user: iscsi?.mutual_user ?? "",
    mutual_secret: "",
    encrypt: !!ceph?.encrypt,
  });

  // The API does not use a stored secret with a new address.
  const known = ceph?.monitors ?? iscsi?.portals ?? [];
  const addsAddress = (ceph ? values.monitors : values.portals).some((it) => !known.includes(it));
  const secretProps = (user: string) =>
    addsAddress && user
      ? { hint: "Enter it again for the new address." }
      : { optional: true, placeholder: "Unchanged" };

  function kind(): PoolKind | undefined {
    if (Object.keys(settings.changes).length > 0) return { replicated: settings.changes };
    if (Object.keys(changes).length === 0) return undefined;
    const { server, monitors, user, encrypt } = values;
    const secret = values.secret || undefined;
    if (ceph) return { ceph_rbd: { ...ceph, monitors, user, encrypt, key: secret } };
    if (iscsi) {
      // An empty user turns mutual CHAP off.
      const mutual = {
        mutual_user: changes.mutual_user,
        mutual_secret: values.mutual_secret || undefined,
      };
      const portals = changes.portals;
      const target = { ...iscsi, portals, user: user || undefined, secret, ...mutual };
      return san ? { shared_lun: { luns: san.luns, iscsi: target } } : { iscsi: target };
    }
    if (san && nvme)
      return { shared_lun: { luns: san.luns, nvme_tcp: { ...nvme, portals: values.portals } } };
    return { nfs: { server, export: values.export } };
  }

  const body = { ...own.changes, kind: kind() };
  const merged = useMerge(body, pool, ({ id }) => api("pool_get", { pool: id }));
  return (
    <FormDialog
      title={`Edit ${pool.name}`}
      description={
        ceph
          ? "The Ceph cluster must hold the same data. Changed monitors and keys apply without a reboot."
          : (nfs ?? iscsi ?? undefined) &&
            "The storage must hold the same data. A connected host uses new connection settings after its next reboot."
      }
      onSubmit={async () =>
        api("pool_update", { pool: pool.id, body: body.kind ? await merged() : body })
      }
    >
      <NameField {...own.bind("name")} />
      {replicated && (
        <FieldRow>
          <RebuildDelayField placeholder="Unchanged" {...settings.bind("rebuild_delay_seconds")} />
          <ReserveField placeholder="Unchanged" {...settings.bind("reserve_percent")} />
        </FieldRow>
      )}
      {nfs && (
        <FieldRow>
          <TextField label="Server" {...bind("server")} />
          <TextField label="Export" {...bind("export")} />
        </FieldRow>
      )}
      {nvme && <ListField label="Portals" hint="One for each path." {...bind("portals")} />}
      {ceph && <ListField label="Monitors" {...bind("monitors")} />}
      {iscsi && (
        <ListField
          label="Multipath addresses"
          optional
          hint="ADDRESS, or ADDRESS/IQN for a port with its own name. Hosts log in at once."
          {...bind("portals")}
        />
      )}
      {(ceph ?? iscsi) && (
        <FieldRow>
          <TextField label={ceph ? "User" : "CHAP user"} optional={!ceph} {...bind("user")} />
          <TextField
            label={ceph ? "Key" : "CHAP secret"}
            type="password"
            autoComplete="new-password"
            {...secretProps(values.user)}
            {...bind("secret")}
          />
        </FieldRow>
      )}
      {iscsi && (
        <FieldRow>
          <TextField label="Mutual CHAP user" optional {...bind("mutual_user")} />
          <TextField
            label="Mutual CHAP secret"
            type="password"
            autoComplete="new-password"
            {...secretProps(values.mutual_user)}
            {...bind("mutual_secret")}
          />
        </FieldRow>
      )}
      {ceph && <Checkbox label="Encrypt traffic" {...bind("encrypt")} />}
    </FormDialog>
  );
}
