// Handles the refusal to stop a host on which the quorum or a replicated pool depends.

import { useMutation } from "@tanstack/react-query";
import { useEffect, useState } from "react";
import { hasCode } from "~/api/errors";
import { POLLED, useApi } from "~/api/queries";
import { ConfirmDialog } from "~/components/ConfirmDialog";
import { ErrorNotice } from "~/components/notices";
import { track } from "~/components/track";
import { sentence } from "~/format/text";
import { lacksCopies } from "~/pages/pools/replication";
import { Button } from "~/ui/Button";
import { closeDialog, currentDialog, InfoDialog, openDialog } from "~/ui/Dialog";
import { Notice } from "~/ui/Notice";

const RETRY_MS = 10_000;

interface HostStop {
  /** Such as "Reboot alpha". */
  title: string;
  host: string;
  send: (force?: 1) => Promise<unknown>;
}

/** Sends a dialog's request. After `unsafe_to_stop`, offers to wait or to force the request. */
export async function stopSafely(stop: HostStop) {
  const dialog = currentDialog();
  try {
    return await stop.send();
  } catch (error) {
    if (!hasCode(error, "unsafe_to_stop") || currentDialog() !== dialog) throw error;
    openDialog(<RefusalDialog {...stop} refusal={error} />);
  }
}

function usePoolLackingCopies() {
  const pools = useApi("pool_list", {}, { ...POLLED, refetchIntervalInBackground: true }).data;
  return pools?.items.find(({ replication }) => replication && lacksCopies(replication));
}

/** Warns before the next host stops, even if the pool could remain available without it. */
export function MissingCopiesNotice() {
  const pool = usePoolLackingCopies();
  if (!pool?.replication) return null;
  return (
    <Notice tone="warning" title={`The pool ${pool.name} is missing copies of its data`}>
      {sentence(pool.replication.summary)}
    </Notice>
  );
}

function RefusalDialog({ refusal, ...stop }: HostStop & { refusal: unknown }) {
  const [error, setError] = useState(refusal);
  const [waiting, setWaiting] = useState(false);
  const [dialog] = useState(currentDialog);
  const recovering = !!usePoolLackingCopies();
  const { mutate: retry, isPending } = useMutation({
    mutationFn: () => stop.send(),
    onSuccess(response) {
      if (currentDialog() === dialog) closeDialog();
      void track(stop.title, response);
    },
    onError(next) {
      setError(next);
      // After any other error the host may have stopped, and must not be stopped again.
      if (!hasCode(next, "unsafe_to_stop")) setWaiting(false);
    },
  });
  useEffect(() => {
    if (!waiting || recovering || isPending) return;
    const timer = setTimeout(retry, RETRY_MS);
    return () => clearTimeout(timer);
  }, [waiting, recovering, isPending, retry, error]);

  return (
    <InfoDialog
      title={`${stop.host} cannot stop safely`}
      description={`“${stop.title}” was refused to protect the cluster and its VMs.`}
      actions={
        <>
          <Button
            disabled={isPending || !hasCode(error, "unsafe_to_stop")}
            onClick={() => openDialog(<ForceDialog {...stop} refusal={error} />)}
          >
            Force…
          </Button>
          <Button variant="primary" busy={waiting} onClick={() => setWaiting(true)}>
            Wait and retry
          </Button>
        </>
      }
    >
      <ErrorNotice error={error} />
      {waiting && (
        <Notice
          tone="info"
          title={recovering ? "Waiting until no copies are missing" : "Retrying until it is safe"}
        >
          The request continues by itself. Close this dialog to cancel it.
        </Notice>
      )}
    </InfoDialog>
  );
}

function ForceDialog({ title, host, send, refusal }: HostStop & { refusal: unknown }) {
  return (
    <ConfirmDialog
      title={`${title} by force`}
      submit="Force"
      typedName={host}
      losses={[
        `The cluster's quorum, or access to the replicated pool, while ${host} is off. On every host, the VMs that need it stop responding until it recovers.`,
        "In a reboot or power-off: writes that wait for a pool, and the memory of guests that neither shut down nor can be suspended",
      ]}
      onSubmit={() => send(1)}
    >
      <ErrorNotice error={refusal} />
    </ConfirmDialog>
  );
}
