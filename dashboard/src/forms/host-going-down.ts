import { api } from "~/api/client";
import { RequestError } from "~/api/errors";
import { withCheck, withDoneText } from "~/api/tasks";

const POLL_MS = 2000;
/** A host that misses this many polls in a row has gone down. */
const MISSES_MAX = 3;

/** Follows a reboot or power-off, which the host abandons if a guest would lose its power. */
export function untilGoingDown(host: string, request: Promise<unknown>) {
  let text = "The host no longer answers.";
  async function check() {
    for (let misses = 0; misses < MISSES_MAX;) {
      const health = await api("host_health_get", { host }).catch(() => undefined);
      const find = (code: string) => health?.conditions?.find((it) => it.code === code);
      const abandoned = find("power_abandoned");
      if (abandoned) {
        const hint = "shut them down or power them off, and try again";
        throw new RequestError({ code: "unsafe_to_stop", message: abandoned.cause, hint });
      }
      if (health && !find("stopping_guests")) {
        text = "The host has stopped its guests.";
        return;
      }
      misses = health ? 0 : misses + 1;
      await new Promise((resolve) => setTimeout(resolve, POLL_MS));
    }
  }
  return withDoneText(withCheck(request, check), async () => text);
}
