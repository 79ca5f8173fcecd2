// Dry runs, by which the API says what requests would delete, stop, expose or leave unprotected.

import { useQuery } from "@tanstack/react-query";
import { DRY_RUN_REQUESTS_MAX } from "~/api/generated/bounds";
import type { Cost, PlannedRequest } from "~/api/generated/schema";
import { api } from "./client";
import type { Input, Operation } from "./operations";

/** A request without a body, for a dry run. */
export function planned<O extends Operation>(operation: O, input: Input<O>): PlannedRequest {
  const given = Object.entries(input as object).filter(([, value]) => value !== undefined);
  return { operation, parameters: Object.fromEntries(given.map(([key, it]) => [key, String(it)])) };
}

/** Runs again each time that a dialog opens. */
export function useCost(requests?: PlannedRequest[]) {
  return useQuery({
    queryKey: ["dry_run", requests],
    queryFn: () => costOf(requests ?? []),
    enabled: !!requests,
    gcTime: 0,
    staleTime: 0,
  });
}

async function costOf(all: PlannedRequest[]) {
  const parts: Cost[] = [];
  for (let first = 0; first < all.length; first += DRY_RUN_REQUESTS_MAX) {
    const requests = all.slice(first, first + DRY_RUN_REQUESTS_MAX);
    parts.push(await api("dry_run", { body: { requests } }));
  }
  return {
    effects: parts.flatMap(({ effects }) => effects.map(({ message }) => message)),
    refusals: parts.flatMap(({ refusals }) => refusals.map(({ error }) => error.message)),
  };
}
