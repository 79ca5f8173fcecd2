const BLOCK = 512;
const encoder = new TextEncoder();

/**
 * Combines a descriptor and its files into a tar archive, without reading them. A single file is
 * returned as it is.
 */
export function bundle(files: File[]) {
  const [first] = files;
  if (first && files.length === 1) return first;
  const sorted = [...files].sort((a, b) => a.size - b.size);
  const parts = sorted.flatMap((file) => {
    // A pax header has no limit on the name and size.
    const records = encoder.encode(record("path", file.name) + record("size", String(file.size)));
    return [
      header("x", records.length),
      records,
      padding(records.length),
      header("0", file.size < 8 ** 11 ? file.size : 0),
      file,
      padding(file.size),
    ];
  });
  // A VMDK descriptor is smaller than its extents.
  const descriptor =
    sorted.find(({ name }) => /\.ovf$/i.test(name)) ??
    sorted.find(({ name }) => /\.vmx$/i.test(name)) ??
    sorted.find(({ name }) => /\.vmdk$/i.test(name));
  return new File([...parts, new Uint8Array(2 * BLOCK)], descriptor?.name ?? "archive.tar");
}

/** A pax record, which starts with its own length in bytes. */
function record(key: string, value: string) {
  const text = ` ${key}=${value}\n`;
  const bytes = encoder.encode(text).length;
  return `${bytes + String(bytes + String(bytes).length).length}${text}`;
}

function header(type: string, size: number) {
  const block = new Uint8Array(BLOCK);
  const put = (offset: number, text: string) => block.set(encoder.encode(text), offset);
  put(0, "file");
  put(100, "0000644");
  put(124, size.toString(8).padStart(11, "0"));
  put(148, " ".repeat(8));
  put(156, type);
  put(257, "ustar");
  put(263, "00");
  const checksum = block.reduce((sum, byte) => sum + byte, 0);
  put(148, `${checksum.toString(8).padStart(6, "0")}\0`);
  return block;
}

function padding(size: number) {
  return new Uint8Array((BLOCK - (size % BLOCK)) % BLOCK);
}
