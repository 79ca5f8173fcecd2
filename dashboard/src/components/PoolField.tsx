import { useAccess } from "~/api/access";
import type { StorageCapacity } from "~/api/generated/schema";
import { useAllowed, useItems } from "~/api/queries";
import { availableBytes, isShared, useCapacities } from "~/api/storage";
import { formatBytes } from "~/format/units";
import { namedChoices, SelectField } from "~/ui/choice-fields";
import type { Binding } from "~/ui/use-form";

/** The value for local storage in a field whose empty value is `same`. It is not a valid name. */
export const LOCAL = "/local";
export const LOCAL_LABEL = "Local storage of the host";

/** The `pool` and `local` of a request, from the value of a field that has `same`. */
export const poolRequest = (value: string) =>
  value === LOCAL ? { local: true } : { pool: value || null };

/** The same for a field without `same`. The API would take an omitted pool for the shared one. */
export const chosenPool = (value: string) => (value ? { pool: value } : { local: true });

interface PoolFieldProps extends Binding<string> {
  label?: string;
  hint?: string;
  /** Makes the empty value mean the pool of an existing disk, and labels it. */
  same?: string;
  /** The host whose local storage would be used, if it is known. */
  host?: string;
}

/** Project members can use pools, but cannot list them. */
export function useUsablePools() {
  const listed = useItems("pool_list").map((pool) => ({ ...pool, shared: isShared(pool) }));
  const offered = useAccess()?.pools ?? [];
  return useAllowed()("pool_list") ? listed : offered;
}

/** Chooses a pool or local storage, and says what that means for space and failover. */
export function PoolField({ same, host, ...field }: PoolFieldProps) {
  const pools = useUsablePools();
  const capacities = useCapacities();
  const none = same ?? LOCAL_LABEL;

  const pool = pools.find(({ id }) => id === field.value);
  const isLocal = field.value === (same ? LOCAL : "");
  const storages = capacities.filter((storage) =>
    pool ? storage.pool === pool.id : !storage.pool && (!host || storage.host === host),
  );
  const failover = pool?.shared ? "Allows failover." : "No failover to other hosts.";
  return (
    <SelectField
      label="Storage pool"
      hint={(pool || isLocal) && `${describeRoom(storages)}${failover}`}
      none={none}
      choices={[...(same ? [{ value: LOCAL, label: LOCAL_LABEL }] : []), ...namedChoices(pools)]}
      {...field}
    />
  );
}

function describeRoom(storages: StorageCapacity[]) {
  const measured = storages.filter(({ total_bytes }) => total_bytes > 0);
  if (measured.length === 0) return "";
  const most = formatBytes(Math.max(...measured.map(availableBytes)));
  return `${measured.length > 1 ? "Up to " : ""}${most} available. `;
}
