import type { Terminal } from "@xterm/xterm";
import { useCallback, useState } from "react";
import { ConsoleFrame, type ConsoleProps } from "./ConsoleFrame";
import { ConsoleLogButton } from "./ConsoleLogButton";
import { openTerminal } from "./terminal";
import { type ConnectionEvents, useConnection } from "./use-connection";

/** Keeps a large paste below the host's limit for one WebSocket message. */
const MESSAGE_BYTES = 4096;

export default function SerialConsole({ vm, switcher }: ConsoleProps) {
  const [terminal, setTerminal] = useState<Terminal>();
  const mount = useCallback((element: HTMLDivElement) => {
    const opened = openTerminal(element);
    setTerminal(opened.terminal);
    return opened.dispose;
  }, []);
  const connect = useCallback(
    (url: string, events: ConnectionEvents) => terminal && attach(terminal, url, events),
    [terminal],
  );
  const connected = useConnection("vm_serial", vm, connect);
  return (
    <ConsoleFrame
      label="Serial console"
      connected={connected}
      switcher={switcher}
      actions={<ConsoleLogButton vm={vm} />}
    >
      <div ref={mount} />
    </ConsoleFrame>
  );
}

function attach(terminal: Terminal, url: string, { onOpen, onClose }: ConnectionEvents) {
  const socket = new WebSocket(url, "binary");
  socket.binaryType = "arraybuffer";
  const listeners = [
    ...muteRepliesUntilKeyPress(terminal),
    terminal.onData((text) => {
      if (socket.readyState !== WebSocket.OPEN) return;
      const bytes = new TextEncoder().encode(text);
      for (let start = 0; start < bytes.length; start += MESSAGE_BYTES) {
        socket.send(bytes.subarray(start, start + MESSAGE_BYTES));
      }
    }),
  ];
  socket.onopen = () => {
    // Every connection starts with a replay of the earlier output.
    terminal.reset();
    onOpen();
  };
  socket.onmessage = ({ data }: MessageEvent<ArrayBuffer>) => terminal.write(new Uint8Array(data));
  socket.onclose = () => {
    listeners.forEach((listener) => listener.dispose());
    onClose();
  };
  return () => socket.close();
}

/** Replies to replayed cursor and device queries would reach the guest as stray input. */
function muteRepliesUntilKeyPress(terminal: Terminal) {
  let muted = true;
  const queries = [{ final: "n" }, { final: "c" }, { prefix: ">", final: "c" }];
  return [
    terminal.onKey(() => (muted = false)),
    ...queries.map((query) => terminal.parser.registerCsiHandler(query, () => muted)),
  ];
}
