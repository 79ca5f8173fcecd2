import { Suspense, useLayoutEffect } from "react";
import { useLocation } from "wouter";
import { useEventStream } from "~/api/events";
import type { User } from "~/api/generated/schema";
import { useAllowed } from "~/api/queries";
import { Routes } from "~/routes";
import { closeDialog, DialogOutlet } from "~/ui/Dialog";
import { Notice } from "~/ui/Notice";
import { Toasts } from "~/ui/Toasts";
import { Skeleton } from "~/ui/placeholders";
import { AccessGate } from "./AccessGate";
import { ConsentDialog } from "./ConsentDialog";
import { ErrorBoundary } from "./ErrorBoundary";
import { QuorumNotice } from "./QuorumNotice";
import { Sidebar } from "./Sidebar";
import { useShortcuts } from "./use-shortcuts";

export function Shell({ user }: { user: User }) {
  return (
    <AccessGate>
      <Layout user={user} />
    </AccessGate>
  );
}

function Layout({ user }: { user: User }) {
  const connected = useEventStream(useAllowed()("events"));
  const [path] = useLocation();
  useShortcuts();
  useLayoutEffect(() => {
    closeDialog();
    scrollTo(0, 0);
  }, [path]);

  return (
    <div className="shell">
      <a className="skip-link" href="#content">
        Skip to content
      </a>
      <Sidebar user={user} />
      <main id="content" tabIndex={-1}>
        {!connected && (
          <Notice tone="warning" title="Connection lost. Reconnecting…">
            This page may be out of date.
          </Notice>
        )}
        {connected && <QuorumNotice />}
        <ErrorBoundary key={path.split("/", 3).join("/")}>
          <Suspense fallback={<Skeleton />}>
            <Routes />
          </Suspense>
          <DialogOutlet />
        </ErrorBoundary>
      </main>
      <ConsentDialog />
      <Toasts />
    </div>
  );
}
