import { lazy, Suspense } from "react";
import type { Pool, PoolFeature } from "~/api/generated/schema";
import { POLLED, useApi } from "~/api/queries";
import { useCapacities } from "~/api/storage";
import { ListCard } from "~/components/ListCard";
import { ObjectLink } from "~/components/ObjectLink";
import { Page } from "~/components/Page";
import { QueryView } from "~/components/QueryView";
import { ActionMenu } from "~/components/actions";
import { ConditionNotice } from "~/components/notices";
import { enabledLabel } from "~/format/labels";
import { sentence } from "~/format/text";
import { formatDuration } from "~/format/time";
import { formatBytes, formatLimits, formatMib } from "~/format/units";
import { OtherPoolNotices, TakeOverNotice } from "~/forms/pool-take-over";
import { usePageObject } from "~/hooks/use-page-object";
import { storedVolumeColumns } from "~/pages/volumes/volume-columns";
import { paths } from "~/paths";
import { Card, Properties } from "~/ui/Card";
import { Meter } from "~/ui/Meter";
import { Notice } from "~/ui/Notice";
import { DatastoreCards } from "./DatastoreCards";
import { LunsCard } from "./LunsCard";
import { PathsCard } from "./PathsCard";
import { PoolDisksCard } from "./PoolDisksCard";
import { HealthCard, PoolProblems, PoolStatus } from "./PoolHealth";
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

const StorageCharts = lazy(() => import("./StorageCharts"));

export function PoolPage({ id }: { id: string }) {
  const query = usePageObject("pool", id, POLLED);
  const pool = query.data;
  return (
    <Page
      title={pool?.name ?? "Pool"}
      parent={{ label: "Storage pools", href: paths.pools }}
      status={pool && <PoolStatus pool={pool} />}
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
  const { kind, status, replication } = pool;
  const { type, source } = describePool(pool);
  const storage = useCapacities().find((it) => it.pool === pool.id);
  const ceph = "ceph_rbd" in kind ? kind.ceph_rbd : undefined;
  const replicated = "replicated" in kind ? kind.replicated : undefined;
  const details = (
    <Card title="Details">
      <Properties
        values={{
          Type: type,
          Source: source,
          Host: "lvm_thin" in kind && <ObjectLink kind="host" id={kind.lvm_thin.host} />,
          "Metadata usage": status?.metadata_percent != null && (
            <Meter label="Metadata usage" percent={status.metadata_percent} />
          ),
          "Free on the array":
            status?.array_free_bytes != null && formatBytes(status.array_free_bytes),
          "Data pool": ceph?.data_pool,
          Namespace: ceph?.namespace,
          "Volume encryption": pool.encryption_required && "Required",
          "Lock revocation": "nfs" in kind && enabledLabel(pool.lock_revocation?.enabled),
          "Revocation problem":
            pool.lock_revocation?.problem && sentence(pool.lock_revocation.problem),
          "Traffic encryption": ceph && enabledLabel(ceph.encrypt),
          "Memory per disk": replicated?.disk_memory_mib && formatMib(replicated.disk_memory_mib),
          "Rebuild delay":
            replicated?.rebuild_delay_seconds &&
            formatDuration(1000 * replicated.rebuild_delay_seconds),
          Reserve: replicated?.reserve_percent && `${replicated.reserve_percent}% of each disk`,
          "I/O limits": formatLimits(pool.limits),
          "Not supported": pool.unsupported?.map((feature) => FEATURES[feature]).join("\n"),
        }}
      />
    </Card>
  );
  const formerId = pool.volumes === 0 ? pool.former_id : undefined;
  return (
    <>
      {formerId ? (
        <TakeOverNotice pool={pool} formerId={formerId} />
      ) : (
        <ConditionNotice condition={pool.condition} />
      )}
      <OtherPoolNotices pool={pool} />
      {pool.evacuation && (
        <Notice tone="info" title="The pool is being evacuated">
          {sentence(pool.evacuation.activity)}
        </Notice>
      )}
      {status?.warning && <Notice tone="warning" title={sentence(status.warning)} />}
      {replication && <PoolProblems replication={replication} />}
      <div className="columns">
        {replication && <HealthCard replication={replication} />}
        <SpaceCard storage={storage} edit={provisioningAction(pool)} />
        {!replication && details}
      </div>
      {replication && (
        <>
          <PoolDisksCard pool={pool} />
          {details}
        </>
      )}
      {"shared_lun" in kind && pool.datastore && (
        <DatastoreCards pool={pool} settings={kind.shared_lun} datastore={pool.datastore} />
      )}
      <PathsCard pool={pool} />
      {"iscsi" in kind && <LunsCard pool={pool} />}
      <Suspense>
        <StorageCharts kind="pool" id={pool.id} />
      </Suspense>
      <ListCard
        title="Volumes"
        query={useApi("volume_list", { filter: `pool:${pool.id}` }, POLLED)}
        columns={storedVolumeColumns}
        empty="This pool has no volumes."
      />
    </>
  );
}
