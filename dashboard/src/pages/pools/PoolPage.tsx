import type { Pool, PoolFeature } from "~/api/generated/schema";
import { POLLED, useApi } from "~/api/queries";
import { useCapacities } from "~/api/storage";
import { ListCard } from "~/components/ListCard";
import { ObjectLink } from "~/components/ObjectLink";
import { Page } from "~/components/Page";
import { PhaseStatus } from "~/components/PhaseStatus";
import { QueryView } from "~/components/QueryView";
import { ActionMenu } from "~/components/actions";
import { ConditionNotice } from "~/components/notices";
import { sentence } from "~/format/text";
import { formatLimits } from "~/format/units";
import { storedVolumeColumns } from "~/pages/volumes/volume-columns";
import { paths } from "~/paths";
import { Card, Properties } from "~/ui/Card";
import { Meter } from "~/ui/Meter";
import { Notice } from "~/ui/Notice";
import { LunsCard } from "./LunsCard";
import { SpaceCard } from "./StorageUsage";
import { poolActions, provisioningAction } from "./pool-actions";
import { describePool } from "./pool-kinds";

const FEATURES: Record<PoolFeature, string> = {
  shared: "Access from other hosts",
  snapshots: "Snapshots",
  clones: "Clones",
  linked_clones: "Linked clones",
  grow: "Growing volumes",
  move_snapshots: "Moving volumes with snapshots",
};

export function PoolPage({ id }: { id: string }) {
  const query = useApi("pool_get", { pool: id });
  const pool = query.data;
  return (
    <Page
      title={pool?.name ?? "Pool"}
      parent={{ label: "Storage pools", href: paths.pools }}
      status={pool && <PhaseStatus phase={pool.phase} />}
      actions={
        pool && (
          <ActionMenu
            name={pool.name}
            subject={{ kind: "pool", id }}
            actions={() => poolActions(pool)}
          />
        )
      }
    >
      <QueryView query={query}>{(pool) => <PoolDetails pool={pool} />}</QueryView>
    </Page>
  );
}

function PoolDetails({ pool }: { pool: Pool }) {
  const { kind, status } = pool;
  const { type, source } = describePool(pool);
  const storage = useCapacities().find((it) => it.pool === pool.id);
  return (
    <>
      <ConditionNotice condition={pool.condition} />
      {status?.warning && <Notice tone="warning" title={sentence(status.warning)} />}
      <div className="columns">
        <SpaceCard storage={storage} edit={provisioningAction(pool)} />
        <Card title="Details">
          <Properties
            values={{
              Type: type,
              Source: source,
              Host: "lvm_thin" in kind && <ObjectLink kind="host" id={kind.lvm_thin.host} />,
              "Metadata usage": status?.metadata_percent != null && (
                <Meter label="Metadata usage" percent={status.metadata_percent} />
              ),
              "I/O limits": formatLimits(pool.limits),
              "Not supported": pool.unsupported?.map((feature) => FEATURES[feature]).join("\n"),
            }}
          />
        </Card>
      </div>
      {"iscsi" in kind && <LunsCard pool={pool} />}
      <ListCard
        title="Volumes"
        query={useApi("volume_list", { filter: `pool:${pool.id}` }, POLLED)}
        columns={storedVolumeColumns}
        empty="This pool has no volumes."
      />
    </>
  );
}
