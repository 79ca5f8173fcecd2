import type { Vm } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { QueryView } from "~/components/QueryView";
import { TaskTable } from "~/components/TaskTable";
import { Timeline } from "~/components/Timeline";
import { Card } from "~/ui/Card";

export function VmEvents({ vm }: { vm: Vm }) {
  const tasks = useApi("task_list", { filter: `object:${vm.id}`, limit: 100 });
  return (
    <>
      <Timeline vm={vm.id} />
      <Card title="Tasks">
        <QueryView query={tasks}>{({ items }) => <TaskTable tasks={items} />}</QueryView>
      </Card>
    </>
  );
}
