import { useEffect } from "react";
import { navigate } from "wouter/use-browser-location";
import { api } from "~/api/client";
import { hasCode } from "~/api/errors";
import type { Input } from "~/api/operations";
import { type POLLED, useApi } from "~/api/queries";
import { paths } from "~/paths";

type Kind = "vm" | "host" | "pool" | "network" | "project";

/** Reads the object that the address names. After a rename, the address changes to its ID. */
export function usePageObject<K extends Kind>(kind: K, reference: string, options?: typeof POLLED) {
  const query = useApi(`${kind}_get`, { [kind]: reference } as Input<`${K}_get`>, options);
  // A failed query keeps its last result.
  const lastId =
    hasCode(query.error, "not_found") && (query.data as { id: string } | undefined)?.id;
  useEffect(() => {
    if (!lastId || lastId === reference) return;
    const { pathname, search } = location;
    const tab = pathname.split("/")[3];
    api(`${kind as Kind}_get`, { [kind]: lastId } as Record<Kind, string>).then(
      () =>
        location.pathname === pathname &&
        navigate(paths[kind](lastId, tab) + search, { replace: true }),
      // The object was deleted, as the page already says.
      () => undefined,
    );
  }, [kind, reference, lastId]);
  return query;
}
