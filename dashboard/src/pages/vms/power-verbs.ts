import {
  type LucideIcon,
  PauseIcon,
  PlayIcon,
  PowerIcon,
  RotateCwIcon,
  Trash2Icon,
  ZapOffIcon,
} from "lucide-react";

export interface Verb {
  can: "start" | "stop" | "reboot" | "suspend" | "kill" | "delete";
  label: string;
  icon: LucideIcon;
  /** A verb with a warning asks for confirmation, and shows its dry run. */
  warning?: string;
}

export const START: Verb = { can: "start", label: "Start", icon: PlayIcon };
export const SHUT_DOWN: Verb = { can: "stop", label: "Shut down", icon: PowerIcon };
export const REBOOT: Verb = { can: "reboot", label: "Reboot", icon: RotateCwIcon };
export const POWER_OFF: Verb = {
  can: "kill",
  label: "Power off",
  icon: ZapOffIcon,
  warning: "The guest does not shut down, so its unsaved data is lost.",
};
export const DELETE: Verb = {
  can: "delete",
  label: "Delete",
  icon: Trash2Icon,
  warning: "The volumes of these VMs are kept.",
};

export const POWER_VERBS: Verb[] = [
  START,
  SHUT_DOWN,
  REBOOT,
  { can: "suspend", label: "Suspend", icon: PauseIcon },
  POWER_OFF,
];
