// Fields whose text can be loaded from a file.

import { type ComponentProps, useState } from "react";
import { Field } from "~/ui/Field";
import { TextArea } from "~/ui/text-fields";
import { certificateText, decodeText } from "~/upload/text-file";

const FILE_BYTES_MAX = 1024 * 1024;

interface TextFileProps {
  label: string;
  optional?: boolean;
  decode?: (bytes: Uint8Array) => string;
  onChange: (text: string) => void;
}

export function TextFileField({
  label,
  optional = true,
  decode = decodeText,
  onChange,
}: TextFileProps) {
  const [problem, setProblem] = useState<string>();

  async function load(file: File) {
    if (file.size > FILE_BYTES_MAX) return setProblem("The file is larger than 1 MiB.");
    try {
      const text = decode(new Uint8Array(await file.arrayBuffer()));
      if (!text.trim()) return setProblem("The file is empty.");
      onChange(text);
      setProblem(undefined);
    } catch {
      setProblem("The file could not be read as text. Save it as UTF-8.");
    }
  }

  return (
    <Field label={label} hint={problem && <span role="alert">{problem}</span>} optional={optional}>
      {(control) => (
        <input
          {...control}
          type="file"
          onChange={({ target }) => target.files?.[0] && void load(target.files[0])}
        />
      )}
    </Field>
  );
}

/** Certificates or a key: pasted as PEM, or loaded from a file in any format that the API reads. */
export function CertificateField(props: ComponentProps<typeof TextArea>) {
  const noun = props.label.replace(/^[A-Z][a-z]/, (start) => start.toLowerCase());
  return (
    <>
      <TextArea {...props} />
      <TextFileField
        label={`Load ${noun} from a file`}
        decode={certificateText}
        onChange={props.onChange}
      />
    </>
  );
}
