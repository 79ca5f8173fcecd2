import { LayoutTemplateIcon, PencilIcon, RocketIcon } from "lucide-react";
import { useState } from "react";
import { api } from "~/api/client";
import type { Template } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { deleteAction } from "~/components/DeleteDialog";
import { FormDialog } from "~/components/FormDialog";
import { ObjectList } from "~/components/ObjectList";
import { Page } from "~/components/Page";
import { type Action, CreateButton } from "~/components/actions";
import {
  createdColumn,
  menuColumn,
  nameColumn,
  phaseColumn,
  textColumn,
} from "~/components/columns";
import { moveToProjectAction, sharingAction } from "~/components/ownership";
import { OS_LABELS } from "~/format/labels";
import { formatMib } from "~/format/units";
import { NameField } from "~/forms/checked-fields";
import { TemplateCreateForm } from "~/forms/template-create";
import { TemplateDeployForm } from "~/forms/template-deploy";
import type { Column } from "~/ui/Table";

const columns: Column<Template>[] = [
  { ...nameColumn, width: "25%" },
  phaseColumn,
  textColumn("Operating system", ({ os }) => OS_LABELS[os]),
  textColumn("vCPUs", ({ vcpus }) => vcpus, 80),
  { header: "Memory", cell: ({ memory }) => formatMib(memory), sortKey: ({ memory }) => memory },
  { header: "Disks", cell: ({ disks }) => disks.map(({ size }) => formatMib(size)).join(", ") },
  textColumn("VMs", ({ vms }) => vms, 80),
  createdColumn,
  menuColumn(templateActions),
];

export function TemplatesPage() {
  return (
    <Page
      title="Templates"
      description="Read-only originals from which VMs are deployed."
      actions={
        <CreateButton
          label="Create template"
          operation="template_create"
          dialog={<TemplateCreateForm />}
        />
      }
    >
      <ObjectList
        noun="template"
        icon={LayoutTemplateIcon}
        query={useApi("template_list")}
        columns={columns}
        empty="Create a template from a cloud image, or convert a stopped VM."
      />
    </Page>
  );
}

function templateActions(template: Template): Action[] {
  const { id, phase } = template;
  return [
    {
      label: "Deploy",
      icon: RocketIcon,
      operation: "template_deploy",
      whyNot: phase === "ready" ? undefined : "The template is not ready.",
      dialog: <TemplateDeployForm template={template} />,
    },
    {
      label: "Rename",
      icon: PencilIcon,
      operation: "template_update",
      dialog: <RenameForm template={template} />,
    },
    sharingAction("template", template),
    moveToProjectAction("template", template),
    deleteAction({
      object: template,
      operation: "template_delete",
      input: { template: id },
      description: "The VMs that were deployed from the template are not affected.",
      erasesData: true,
    }),
  ];
}

function RenameForm({ template }: { template: Template }) {
  const [name, setName] = useState(template.name);
  return (
    <FormDialog
      title={`Rename ${template.name}`}
      onSubmit={() => api("template_update", { template: template.id, body: { name } })}
    >
      <NameField value={name} onChange={setName} />
    </FormDialog>
  );
}
