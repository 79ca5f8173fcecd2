import { type ReactNode, useEffect, useLayoutEffect } from "react";
import { prefetchVmList } from "~/api/events";
import { chooseProject, enterProject, selection } from "~/api/project";
import { POLLED, useAllowed, useApi } from "~/api/queries";
import { QueryView } from "~/components/QueryView";
import { paths } from "~/paths";
import { useStore } from "~/ui/store";

/** Selects the project and loads the user's access, on which navigation and requests depend. */
export function AccessGate({ children }: { children: ReactNode }) {
  const selected = useStore(selection);
  const ready = selected !== undefined;
  // A user without any role has no event stream that could announce a first grant.
  const polling = useAllowed(ready)("events") ? undefined : POLLED;
  const access = useApi("session_access", {}, polling);
  const actions = useApi("session_actions", {}, { ...polling, enabled: ready });
  const chosen = access.data && chooseProject(access.data);
  useLayoutEffect(() => {
    if (chosen && chosen !== selected) enterProject(chosen);
  }, [chosen, selected]);
  // The host prepares this long list while the browser renders the shell.
  useEffect(() => {
    if (ready && location.pathname === paths.vms) prefetchVmList();
  }, [ready]);

  if (access.data && actions.data) return children;
  return (
    <main className="welcome">
      {access.data ? (
        <QueryView query={actions}>{() => null}</QueryView>
      ) : (
        <QueryView query={access}>{() => null}</QueryView>
      )}
    </main>
  );
}
