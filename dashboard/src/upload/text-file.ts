// Decodes the text files that users supply, by the same rules as `lqx` (api/src/text.rs).

const MARKS: Record<string, string> = { "255,254": "utf-16le", "254,255": "utf-16be" };

/** Decodes UTF-8, or the encoding that a byte order mark names. Throws for other bytes. */
export function decodeText(bytes: Uint8Array) {
  const encoding = MARKS[bytes.subarray(0, 2).join()] ?? "utf-8";
  let text = new TextDecoder(encoding, { fatal: true }).decode(bytes).replace(/^\ufeff+/, "");
  if (text.includes("\0")) throw new TypeError("The data is not text.");
  // Windows' `copy` appends Ctrl-Z when it concatenates files.
  while (text.endsWith("\x1a")) text = text.slice(0, -1);
  return text.replace(text.includes("\n") ? /\r{1,2}\n/g : /\r/g, "\n");
}

/** A certificate or key file as the API takes it: its text, or a binary file in Base64. */
export function certificateText(bytes: Uint8Array) {
  const [tag, length = 0, innerTag, innerLength] = bytes;
  const isLong = length >= 0x80 && length <= 0x84;
  const isBinary = tag === 0x30 && (isLong || (innerTag === 2 && innerLength === 1));
  if (!isBinary) return decodeText(bytes);
  return btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
}
