import { api } from "~/api/client";
import { describeError, hasCode } from "~/api/errors";
import type { ImageCreate } from "~/api/generated/schema";
import { createStore } from "~/ui/store";
import { whilePageIsOpen } from "~/ui/unload-guard";
import { hashFile } from "./hash";
import { findOrCreate, type Report, sendFile } from "./resume";

interface Upload {
  name: string;
  size: number;
  step: string;
  fraction: number;
}

/** Uploads in progress. They continue while the user visits other pages. */
export const activeUploads = createStore(new Map<AbortController, Upload>());

type ImageSpec = Omit<ImageCreate, "sha256" | "size_bytes">;

/** Resolves once the host has verified the image. */
export function uploadImage(file: File, spec: ImageSpec) {
  const controller = new AbortController();
  const report = (step: string, fraction: number) =>
    activeUploads.set(
      new Map(activeUploads.get()).set(controller, {
        name: spec.name,
        size: file.size,
        step,
        fraction,
      }),
    );
  return whilePageIsOpen(transfer(file, spec, report, controller.signal)).finally(() =>
    activeUploads.set(new Map([...activeUploads.get()].filter(([other]) => other !== controller))),
  );
}

async function transfer(file: File, spec: ImageSpec, report: Report, signal: AbortSignal) {
  if (file.size === 0) throw new Error("The file is empty.");
  const sha256 = await hashFile(file, (fraction) => report("Computing checksum", fraction), signal);
  const { id: image } = await findOrCreate({ ...spec, sha256, size_bytes: file.size });
  try {
    return await sendFile(image, file, report, signal);
  } catch (error) {
    // After a lost connection the host keeps its part, so that the same file resumes later.
    if (!hasCode(error, "unavailable", "timeout", "in_use"))
      await Promise.allSettled([api("image_delete", { image })]);
    // The API advises converting the image, which helps only with a disk.
    if (spec.kind === "ova" && hasCode(error, "image_unusable") && /\.(vmx|ovf)$/i.test(file.name))
      throw new Error(
        `${describeError(error).message} Select ${file.name} together with all other files in its folder.`,
      );
    throw error;
  }
}
