// Decodes the text files that users supply, by the same rules as `lqx` (api/src/text.rs).

/** Throws if the bytes are neither UTF-8 nor UTF-16, unless `lossy` allows U+FFFD for them. */
export function decodeText(bytes: Uint8Array, lossy = false) {
  const [first, second] = bytes;
  let encoding = "utf-8";
  if ((first === 0xff && second === 0xfe) || second === 0) encoding = "utf-16le";
  else if ((first === 0xfe && second === 0xff) || first === 0) encoding = "utf-16be";
  let text = new TextDecoder(encoding, { fatal: !lossy }).decode(bytes).replace(/^\ufeff+/, "");
  if (!lossy && text.includes("\0")) throw new TypeError("The data is not text.");
  // Windows' `copy` appends Ctrl-Z when it concatenates files.
  while (text.endsWith("\x1a")) text = text.slice(0, -1);
  return text.replace(text.includes("\n") ? /\r{1,2}\n/g : /\r/g, "\n");
}

/** A certificate or key file as the API takes it: its text, or a binary file in Base64. */
export function certificateText(bytes: Uint8Array) {
  const [tag, length = 0, innerTag, innerLength] = bytes;
  const isLong = length >= 0x80 && length <= 0x84;
  const isBinary = tag === 0x30 && (isLong || (innerTag === 2 && innerLength === 1));
  if (!isBinary) return decodeText(bytes, true);
  return btoa(Array.from(bytes, (byte) => String.fromCharCode(byte)).join(""));
}
