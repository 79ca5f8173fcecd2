import { Page } from "~/components/Page";
import { Timeline } from "~/components/Timeline";

export function TimelinePage() {
  return (
    <Page title="Timeline" description="Who did what, and what happened, including past alerts.">
      <Timeline />
    </Page>
  );
}
