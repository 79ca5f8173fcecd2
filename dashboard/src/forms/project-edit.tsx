import { api } from "~/api/client";
import type { Project, Quota } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { DEFAULT_PROJECT } from "~/api/project";
import { FormDialog } from "~/components/FormDialog";
import { NameField } from "~/forms/checked-fields";
import { FieldRow } from "~/ui/Field";
import { OptionalNumberField } from "~/ui/number-fields";
import { TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

const LIMIT = { min: 0, placeholder: "Unlimited" };

export function ProjectForm({ project }: { project?: Project }) {
  const { values, bind } = useForm({
    name: project?.name ?? "",
    description: project?.description ?? "",
  });
  const quota = useForm<Quota>(project?.quota ?? {});
  const body = { ...values, quota: quota.values };
  const merged = useMerge(body, project, ({ id }) => api("project_get", { project: id }));
  return (
    <FormDialog
      title={project ? `Edit ${project.name}` : "Create project"}
      description="Quotas count stopped VMs too. A quota below the current usage only prevents growth."
      submit={project ? "Save" : "Create"}
      onSubmit={async () =>
        project
          ? api("project_update", { project: project.id, body: await merged() })
          : api("project_create", { body })
      }
    >
      <NameField disabled={project?.id === DEFAULT_PROJECT} {...bind("name")} />
      <TextField label="Description" optional {...bind("description")} />
      <FieldRow>
        <OptionalNumberField label="vCPUs" {...LIMIT} {...quota.bind("vcpus")} />
        <OptionalNumberField
          label="Memory (GiB)"
          scale={1024}
          {...LIMIT}
          {...quota.bind("memory_mib")}
        />
      </FieldRow>
      <FieldRow>
        <OptionalNumberField
          label="Storage (GiB)"
          hint="Volumes and images."
          scale={1024}
          {...LIMIT}
          {...quota.bind("storage_mib")}
        />
        <OptionalNumberField
          label="Floating IPs"
          hint="Without a quota, only administrators can allocate them."
          min={0}
          {...quota.bind("floating_ips")}
        />
      </FieldRow>
    </FormDialog>
  );
}
