// Pages of the long lists that the server filters: the timeline and the audit log.

import { useUrlState } from "~/hooks/use-url-state";
import { Button } from "~/ui/Button";
import type { Binding } from "~/ui/use-form";

export const PAGE_SIZE = 50;
/** The most that one request returns. */
const REQUEST_MAX = 1000;

interface Range {
  offset: number;
  limit: number;
}

export function usePaging() {
  const page = useUrlState("page", "1");
  const number = Math.max(1, parseInt(page.value) || 1);
  return {
    number,
    open: (next: number) => page.onChange(String(next)),
    // One extra entry reveals whether there is an older page.
    range: { offset: (number - 1) * PAGE_SIZE, limit: PAGE_SIZE + 1 },
    /** Makes a filter return to the first page when it changes. */
    filter: ({ value, onChange }: Binding<string>): Binding<string> => ({
      value,
      onChange(next) {
        onChange(next);
        if (number > 1) page.onChange("1");
      },
    }),
  };
}

export function Pager({
  paging: { number, open },
  items = [],
}: {
  paging: ReturnType<typeof usePaging>;
  items?: unknown[];
}) {
  if (number === 1 && items.length <= PAGE_SIZE) return null;
  return (
    <div className="toolbar">
      <span className="count">Page {number}</span>
      <Button disabled={number === 1} onClick={() => open(number - 1)}>
        Newer
      </Button>
      <Button disabled={items.length <= PAGE_SIZE} onClick={() => open(number + 1)}>
        Older
      </Button>
    </div>
  );
}

/** New entries shift the pages, so an entry can arrive twice. */
export async function allPages<Item>(request: (range: Range) => Promise<{ items: Item[] }>) {
  const unique = new Map<string, Item>();
  for (let offset = 0; ; offset += REQUEST_MAX) {
    const { items } = await request({ offset, limit: REQUEST_MAX });
    for (const item of items) unique.set(JSON.stringify(item), item);
    if (items.length < REQUEST_MAX) return [...unique.values()];
  }
}
