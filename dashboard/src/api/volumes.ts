import type { Image, VolumeAccepted, VolumeCreate } from "~/api/generated/schema";
import { freeDiskName } from "~/format/text";
import { MIB } from "~/format/units";
import { api, apiIn } from "./client";
import { describeError, hasCode } from "./errors";
import { selectedProject } from "./project";
import { finishTasks } from "./tasks";

/** The size in MiB of the smallest volume that holds an image. */
export function minimumVolumeSize(image?: Image) {
  return image?.kind === "disk" ? Math.ceil((image.virtual_bytes ?? image.size_bytes) / MIB) : 1;
}

/** Creates a volume named after a VM, and deletes the volume again if the API rejects `attach`. */
export async function withNewVolume<T>(
  { name: vmName, project = selectedProject() }: { name: string; project?: string },
  spec: Omit<VolumeCreate, "name">,
  attach: (volume: VolumeAccepted) => Promise<T>,
) {
  const name = freeDiskName(vmName, (await apiIn(project, "volume_list")).items);
  const volume = await apiIn(project, "volume_create", { body: { ...spec, name } });
  try {
    return await attach(volume);
  } catch (error) {
    await finishTasks(api("volume_delete", { volume: volume.object.id })).catch(() => {
      // Without an answer to `attach`, the volume may well be attached.
      if (hasCode(error, "unavailable", "timeout")) return;
      throw new Error(`${describeError(error).message} The new volume “${name}” was left behind.`);
    });
    throw error;
  }
}
