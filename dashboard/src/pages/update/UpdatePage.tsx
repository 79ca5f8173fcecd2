import { api } from "~/api/client";
import type { ClusterUpdate, ClusterUpdateHost, HostUpdatePhase } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { Page } from "~/components/Page";
import { QueryView } from "~/components/QueryView";
import { ActionButton } from "~/components/actions";
import { nameColumn } from "~/components/columns";
import { track } from "~/components/track";
import { sentence } from "~/format/text";
import { ClusterUpdateUploadForm } from "~/forms/cluster-update-upload";
import { paths } from "~/paths";
import { Card } from "~/ui/Card";
import { ProgressBar } from "~/ui/Meter";
import { Notice } from "~/ui/Notice";
import { type Column, Table } from "~/ui/Table";
import { UpdatePlanCard } from "./UpdatePlanCard";

const PHASES: Record<HostUpdatePhase, string> = {
  pending: "Pending",
  preparing: "Preparing",
  evacuating: "Evacuating",
  staging: "Installing",
  staged: "Installed",
  restarting: "Restarting",
  updated: "Updated",
  failed: "Stopped",
};

const columns: Column<ClusterUpdateHost>[] = [
  { ...nameColumn, header: "Host", width: "24%" },
  { header: "Status", width: 130, cell: ({ phase }) => PHASES[phase] },
  { header: "Details", kind: "wrap", cell: ({ note }) => note && sentence(note) },
];

const isActive = ({ phase }: ClusterUpdate) => phase === "running" || phase === "paused";

function whyNoUpload(update: ClusterUpdate) {
  return isActive(update) ? "An update is in progress." : undefined;
}

export function UpdatePage() {
  const query = useApi("cluster_update_get", {}, { staleTime: 0, refetchInterval: 1000 });
  return (
    <Page
      title="Cluster update"
      parent={{ label: "Hosts", href: paths.hosts }}
      description="Updates one host at a time, without a reboot where possible."
      actions={
        <ActionButton
          label="Choose image"
          operation="cluster_update_upload"
          whyNot={query.data && whyNoUpload(query.data)}
          dialog={<ClusterUpdateUploadForm />}
        />
      }
    >
      <QueryView query={query}>
        {(update) => (
          <>
            {!update.image && (
              <Notice tone="info" title="No system image is stored">
                Upload the limiquantix.efi of a release to see the plan.
              </Notice>
            )}
            {update.task && <ProgressCard update={update} task={update.task} />}
            {update.image && (update.phase === "ready" || update.phase === "failed") && (
              <UpdatePlanCard key={update.image.sha256} image={update.image} />
            )}
          </>
        )}
      </QueryView>
    </Page>
  );
}

function ProgressCard({ update, task }: { update: ClusterUpdate; task: string }) {
  const { phase, hosts, error, image, cancelled } = update;
  const done = hosts.filter((host) => host.phase === "updated").length;
  const label = phase === "paused" ? "Resume update" : "Pause update";
  const operation = phase === "paused" ? "cluster_update_resume" : "cluster_update_pause";

  // Drops the reply, because the notification would wait for the task that it names.
  async function toggle() {
    await api(operation);
  }

  return (
    <Card
      title={`Update to ${image?.version ?? ""}: ${cancelled ? "cancelled" : phase}`}
      actions={
        isActive(update) && (
          <>
            <ActionButton label={label} operation={operation} run={() => track(label, toggle())} />
            <ActionButton
              label="Cancel update"
              operation="cluster_update_start"
              run={() => track("Cancel update", api("task_cancel", { task }))}
            />
          </>
        )
      }
    >
      {error && (
        <Notice tone={cancelled ? "info" : "danger"} title={sentence(error.message)}>
          {sentence(error.hint)}
        </Notice>
      )}
      <div className="card-body">
        <ProgressBar
          label="Hosts updated"
          percent={(100 * done) / hosts.length}
          text={`${done} of ${hosts.length}`}
        />
      </div>
      <Table label="Update progress" rows={hosts} columns={columns} />
    </Card>
  );
}
