/** The API's spelling of a searched IP address, or of a MAC address or its beginning. */
export function canonicalAddress(search: string) {
  const text = search.trim().toLowerCase();
  return ipAddress(text) ?? macAddress(text);
}

/** Accepts brackets, a prefix length, a zone and leading zeros. */
function ipAddress(text: string) {
  const [bare = ""] = text.replace(/^\[/, "").split(/[\]/%]/);
  const ipv4 = /^(?:::ffff:)?(\d{1,3}(?:\.\d{1,3}){3})$/.exec(bare)?.[1];
  if (ipv4) return ipv4.split(".").map(Number).join(".");
  try {
    return new URL(`http://[${bare}]`).hostname.slice(1, -1);
  } catch {
    return undefined;
  }
}

/** Accepts colons, hyphens, dots, spaces or no separators, and omitted leading zeros. */
function macAddress(text: string) {
  const groups = text.split(/[:\-. ]/);
  const digits = groups.map((group) => group.padStart(groups.length === 6 ? 2 : 0, "0")).join("");
  return /^[0-9a-f]{4,12}$/.test(digits) ? digits.match(/..?/g)?.join(":") : undefined;
}
