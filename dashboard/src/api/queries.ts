import {
  keepPreviousData,
  QueryClient,
  useQuery,
  type UseQueryResult,
} from "@tanstack/react-query";
import { api } from "./client";
import type { Arguments, Input, Operation, Output } from "./operations";

export const queryClient = new QueryClient({
  defaultOptions: {
    // The browser may consider itself offline on a management network without internet access.
    queries: {
      networkMode: "always",
      retry: false,
      staleTime: 30_000,
      refetchOnWindowFocus: false,
    },
    mutations: { networkMode: "always", gcTime: 0 },
  },
});

// A deep comparison of these long lists costs more than rendering the visible rows again.
for (const operation of ["vm_list", "vm_usage_list"])
  queryClient.setQueryDefaults([operation], { structuralSharing: false });

/** For measurements and host-local state, which change without an event. */
export const POLLED = { refetchInterval: 10_000, staleTime: 0 };

interface QueryOptions {
  enabled?: boolean;
  staleTime?: number;
  gcTime?: number;
  refetchInterval?: number;
  refetchIntervalInBackground?: boolean;
  placeholderData?: typeof keepPreviousData;
}

export function apiQuery<O extends Operation>(operation: O, input?: Input<O>) {
  // Lists show no `can`, which would double their size. Menus read it from `vm_get`.
  const sent = operation === "vm_list" ? { brief: 1, ...(input as object) } : input;
  return {
    queryKey: [operation, input ?? {}],
    queryFn: () => api(operation, ...([sent] as Arguments<O>)),
  };
}

/** Reads from the API. The event stream keeps the result current. */
export function useApi<O extends Operation>(
  operation: O,
  input?: Input<O>,
  options?: QueryOptions,
) {
  return useQuery<unknown>({ ...apiQuery(operation, input), ...options }) as UseQueryResult<
    Output<O>
  >;
}

/** Returns a test for whether the user's roles allow an operation in the selected project. */
export function useAllowed(enabled = true) {
  const verdicts = useApi("session_actions", {}, { enabled }).data?.items;
  return (operation?: Operation) => !verdicts?.find(({ action }) => action === operation)?.why_not;
}

type Item<O extends Operation> = Output<O> extends { items: (infer T)[] } ? T : never;
const NO_ITEMS: never[] = [];

/**
 * A list that supports a page's main content, such as a field's choices. Empty until loaded, and
 * for users who may not read it.
 */
export function useItems<O extends Operation>(operation: O) {
  const enabled = useAllowed()(operation);
  const list = useApi(operation, undefined, { enabled }).data as { items: Item<O>[] } | undefined;
  return list?.items ?? NO_ITEMS;
}

const nameIndexes = new WeakMap<object, Map<string, string>>();

/** Maps IDs to names. Components that use the same list share the map. */
export function useNames(operation: Operation) {
  const items = useItems(operation) as { id: string; name: string }[];
  const names = nameIndexes.get(items) ?? new Map(items.map(({ id, name }) => [id, name]));
  nameIndexes.set(items, names);
  return names;
}

/** The cluster's name, or else its address. */
export const useClusterName = () => useApi("cluster_name_get").data?.name ?? location.host;
