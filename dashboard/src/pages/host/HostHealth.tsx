import { useState } from "react";
import type { BmcEvent, Host, HostSensors, Sensor } from "~/api/generated/schema";
import { POLLED, useApi } from "~/api/queries";
import { QueryView } from "~/components/QueryView";
import { humanize } from "~/format/text";
import { formatDateTime } from "~/format/time";
import { Card, Properties } from "~/ui/Card";
import { Status } from "~/ui/Status";
import { type Column, Table } from "~/ui/Table";
import { Checkbox } from "~/ui/choice-fields";
import { HostHealthCard, statusOf } from "./HostHealthCard";

const BMC_STATES: Record<HostSensors["bmc"], string> = {
  pending: "The first reading is in progress",
  absent: "None found",
  responding: "Responding",
  unresponsive: "Unresponsive; the readings are old",
  simulated: "Simulated; the readings are not real",
};

const status: Column<Sensor | BmcEvent> = {
  header: "Status",
  width: 120,
  phoneWidth: 104,
  cell: ({ status }) => <Status tone={statusOf(status)[0]}>{statusOf(status)[1]}</Status>,
};

const sensorColumns: Column<Sensor>[] = [
  { header: "Component", width: 140, cell: ({ component }) => humanize(component) },
  {
    header: "Sensor",
    kind: "wrap",
    phoneWidth: "auto",
    cell: ({ name }) => <strong>{name}</strong>,
  },
  status,
  { header: "Reading", kind: "wrap", phoneWidth: "auto", cell: ({ reading }) => reading },
];

const eventColumns: Column<BmcEvent>[] = [
  {
    header: "Time",
    kind: "wrap",
    width: 200,
    phoneWidth: "auto",
    cell: ({ at }) => (at ? formatDateTime(at) : "Unknown"),
  },
  { header: "Sensor", kind: "wrap", phoneWidth: "auto", cell: ({ sensor }) => sensor },
  status,
  { header: "Event", kind: "wrap", phoneWidth: "auto", cell: ({ message }) => message },
];

export default function HostHealth({ host }: { host: Host }) {
  const [showAll, setShowAll] = useState(false);
  return (
    <>
      <HostHealthCard host={host} />
      <QueryView query={useApi("host_sensors_get", { host: host.id }, POLLED)}>
        {(report) => (
          <>
            <Card
              title="Sensors"
              actions={<Checkbox label="Show unknown" value={showAll} onChange={setShowAll} />}
            >
              <Properties
                values={{
                  BMC: BMC_STATES[report.bmc],
                  "Last reading": report.read_at && formatDateTime(report.read_at),
                  "Corrected memory errors": report.corrected_memory_errors,
                  "Uncorrected memory errors": report.uncorrected_memory_errors,
                }}
              />
              <Table
                label="Sensors"
                rows={report.sensors.filter(({ status }) => showAll || status !== "unknown")}
                columns={sensorColumns}
                empty="No sensor has a reading."
              />
            </Card>
            <Card title="BMC event log">
              <Table
                label="BMC event log"
                rows={report.events}
                columns={eventColumns}
                empty="No events."
              />
            </Card>
          </>
        )}
      </QueryView>
    </>
  );
}
