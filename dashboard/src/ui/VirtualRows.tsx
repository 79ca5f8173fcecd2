import { type ReactNode, useLayoutEffect, useRef, useState } from "react";
import { flushSync } from "react-dom";

/** Must match the cell height in table.css. */
const ROW_HEIGHT = 44;
/** Both ends move together in steps, so that most frames need no layout of the table. */
const STEP_ROWS = 4;
/** The least number of rows that are rendered beyond each edge of the window. */
const OVERSCAN_ROWS = 4;

interface VirtualRowsProps<Row> {
  rows: Row[];
  renderRow: (row: Row, index: number) => ReactNode;
}

/** A table body in which spacers replace the rows outside the window. */
export function VirtualRows<Row>({ rows, renderRow }: VirtualRowsProps<Row>) {
  const body = useRef<HTMLTableSectionElement>(null);
  const [step, setStep] = useState(0);
  const [windowRows, setWindowRows] = useState(rowsPerWindow);
  useLayoutEffect(() => {
    function measure() {
      const top = body.current?.getBoundingClientRect().top ?? 0;
      setStep(Math.max(0, Math.floor(-top / ROW_HEIGHT / STEP_ROWS)));
      setWindowRows(rowsPerWindow());
    }
    // A deferred render would show an empty frame after a jump.
    const update = () => flushSync(measure);
    measure();
    addEventListener("scroll", update);
    addEventListener("resize", update);
    return () => {
      removeEventListener("scroll", update);
      removeEventListener("resize", update);
    };
  }, []);

  // A filter can shorten the list before the browser has adjusted the scroll position.
  const first = Math.min(step * STEP_ROWS, rows.length - windowRows);
  const start = Math.max(0, first - OVERSCAN_ROWS);
  const end = Math.min(rows.length, first + STEP_ROWS + windowRows + OVERSCAN_ROWS);
  return (
    <tbody ref={body} className="virtual">
      <tr aria-hidden style={{ height: start * ROW_HEIGHT }} />
      {rows.slice(start, end).map((row, offset) => renderRow(row, start + offset))}
      <tr aria-hidden style={{ height: (rows.length - end) * ROW_HEIGHT }} />
    </tbody>
  );
}

const rowsPerWindow = () => Math.ceil(innerHeight / ROW_HEIGHT);
