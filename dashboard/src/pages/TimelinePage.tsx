import { Page } from "~/components/Page";
import { Timeline } from "~/components/Timeline";
import { SectionTabs } from "~/shell/SectionTabs";

export function TimelinePage() {
  return (
    <Page title="Timeline" description="Who did what, and what happened, including past alerts.">
      <SectionTabs current="Timeline" />
      <Timeline />
    </Page>
  );
}
