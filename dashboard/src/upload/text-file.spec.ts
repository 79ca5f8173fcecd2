import { expect, test } from "@playwright/test";
import { certificateText, decodeText } from "./text-file";

test("every encoding and line ending gives the same text", () => {
  for (const text of ["\ufeff#ü\n", "\ufeff#ü\r", "\ufeff#ü\r\n\x1a", "\ufeff\ufeff#ü\r\r\n"]) {
    const utf16 = () => Buffer.from(text, "utf16le");
    for (const bytes of [Buffer.from(text), utf16(), utf16().swap16()])
      expect(decodeText(bytes)).toBe("#ü\n");
  }
  expect(() => decodeText(Buffer.from("#ü", "latin1"))).toThrow();
  expect(() => decodeText(Buffer.from("#a", "utf16le"))).toThrow();
});

test("a binary certificate file becomes Base64", () => {
  expect(certificateText(Buffer.from([0x30, 0x82, 0x01, 0xff]))).toBe("MIIB/w==");
  expect(certificateText(Buffer.from("0 s:CN = a\r\n"))).toBe("0 s:CN = a\n");
});
