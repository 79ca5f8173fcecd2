import type { VerificationCheck } from "~/api/generated/schema";
import { Status } from "~/ui/Status";
import type { Column } from "~/ui/Table";

export const RESULTS = {
  failed: <Status tone="danger">Failed</Status>,
  skipped: <Status tone="warning">Skipped</Status>,
  passed: <Status tone="success">Passed</Status>,
};

export const checkColumns: Column<VerificationCheck>[] = [
  { header: "Result", width: 110, cell: ({ result }) => RESULTS[result] },
  { header: "Check", width: 130, cell: ({ check }) => check },
  { header: "Host", cell: ({ host, peer }) => [host, peer].filter(Boolean).join(" → ") },
  { header: "Object", cell: ({ object }) => object },
  { header: "Detail", width: "40%", kind: "wrap", cell: ({ detail }) => detail },
];
