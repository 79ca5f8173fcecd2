import { DownloadIcon, FileIcon, FolderIcon, HardDriveIcon, LinkIcon } from "lucide-react";
import { Fragment, useMemo } from "react";
import { Link } from "wouter";
import { navigate } from "wouter/use-browser-location";
import { apiResponse } from "~/api/client";
import type { BackupFile, BackupFileListing } from "~/api/generated/schema";
import { apiUrl } from "~/api/operations";
import { useApi } from "~/api/queries";
import { downloadUrl } from "~/api/transfer";
import { Page } from "~/components/Page";
import { QueryView } from "~/components/QueryView";
import { controlColumn } from "~/components/columns";
import { track } from "~/components/track";
import { humanize } from "~/format/text";
import { formatDateTime } from "~/format/time";
import { formatBytes } from "~/format/units";
import { useUrlState } from "~/hooks/use-url-state";
import { paths } from "~/paths";
import { Button } from "~/ui/Button";
import { type Column, Table } from "~/ui/Table";

const ICONS = {
  file_system: HardDriveIcon,
  folder: FolderIcon,
  file: FileIcon,
  link: LinkIcon,
  other: FileIcon,
};

/** A path in a backup. */
interface Place {
  backup: string;
  names: string[];
}

const pathOf = (names: string[]) => `/${names.join("/")}`;

function address({ backup, names }: Place, after = "") {
  const query = new URLSearchParams({ path: pathOf(names), ...(after && { after }) });
  return `${paths.backupFiles(backup)}?${query}`;
}

export function BackupFilesPage({ id }: { id: string }) {
  const query = useApi("vm_backup_get", { backup: id });
  const { data } = query;
  return (
    <Page
      title={data ? `Files of ${data.vm_name}` : "Files"}
      description={data && `As they were at ${formatDateTime(data.created_at)}.`}
      parent={{ label: "Backups", href: paths.backups }}
    >
      <QueryView query={query}>{(backup) => <Browser backup={backup.id} />}</QueryView>
    </Page>
  );
}

function Browser({ backup }: { backup: string }) {
  const path = useUrlState("path", "/").value;
  const after = useUrlState("after").value;
  const place = useMemo(() => ({ backup, names: path.split("/").filter(Boolean) }), [backup, path]);
  const { names } = place;
  // A backup never changes, and every request is audited.
  const query = useApi(
    "backup_file_get",
    { backup, path: pathOf(names), start_after: after },
    { staleTime: Infinity },
  );
  const listing = query.data;
  return (
    <>
      <div className="toolbar">
        <nav aria-label="Path" className="grow file-path">
          {["File systems", ...names].map((name, depth) => (
            <Fragment key={depth}>
              {depth > 0 && <span className="muted"> / </span>}
              <Link
                className="link"
                href={address({ backup, names: names.slice(0, depth) })}
                aria-current={depth === names.length ? "page" : undefined}
              >
                <bdi>{name}</bdi>
              </Link>
            </Fragment>
          ))}
        </nav>
        {listing && names.length > 0 && <Downloads place={place} listing={listing} />}
      </div>
      {query.isPending && (
        <p className="muted" role="status">
          Reading the backup. The first request starts a temporary VM.
        </p>
      )}
      <QueryView query={query}>
        {(listing) => <Entries place={place} listing={listing} after={after} />}
      </QueryView>
    </>
  );
}

function Downloads({ place, listing }: { place: Place; listing: BackupFileListing }) {
  const input = { backup: place.backup, path: pathOf(place.names) };
  const { kind, unreadable } = listing.entry;
  const link = (label: string, href: string) => (
    <a className="button" href={href} download>
      <DownloadIcon />
      {label}
    </a>
  );
  if (unreadable || kind === "other") return null;
  if (listing.total == null && kind === "link") {
    // The listing does not say whether the target exists, and a browser hides why a download fails.
    const download = () =>
      apiResponse("backup_file_download", input).then(
        ({ body }) => {
          void body?.cancel();
          downloadUrl(apiUrl("backup_file_download", input), "");
        },
        (error: unknown) => track("Download", Promise.reject(error)),
      );
    return (
      <Button icon={DownloadIcon} onClick={download}>
        Download
      </Button>
    );
  }
  if (listing.total == null) return link("Download", apiUrl("backup_file_download", input));
  // An archive stores a link, and does not follow it.
  if (kind === "link") return null;
  return (
    <>
      {link("Download zip", apiUrl("backup_file_zip", input))}
      {link("Download tar", apiUrl("backup_file_tar", input))}
    </>
  );
}

function Entries(props: { place: Place; listing: BackupFileListing; after: string }) {
  const { place, listing, after } = props;
  const { entry, entries, total, more } = listing;
  const isFolder = total != null;
  const columns = useMemo(
    () => fileColumns(isFolder ? place : { ...place, names: place.names.slice(0, -1) }),
    [place, isFolder],
  );
  const open = (name?: string) => navigate(address(place, name));
  const empty = place.names.length > 0 ? "This folder is empty." : "No file system was found.";
  return (
    <>
      {isFolder && (more || after) && (
        <form className="toolbar file-pages" action={(form) => open(form.get("name") as string)}>
          <input name="name" aria-label="Skip to a name" placeholder="Skip to a name" />
          <span className="count">
            {entries.length} of {total} entries
          </span>
          <Button disabled={!after} onClick={() => open()}>
            First page
          </Button>
          <Button disabled={!more} onClick={() => open(entries.at(-1)?.name)}>
            Next page
          </Button>
        </form>
      )}
      <Table
        label="Files"
        rows={isFolder ? entries : [entry]}
        columns={columns}
        rowKey={({ name }) => name}
        empty={after ? "No further entries." : empty}
      />
      {isFolder && place.names.length > 0 && (
        <p className="muted">
          If an archive lacks entries that cannot be read, its file UNREADABLE.txt lists them.
        </p>
      )}
    </>
  );
}

function fileColumns({ backup, names }: Place): Column<BackupFile>[] {
  return [
    {
      header: "Name",
      phoneWidth: "auto",
      cell({ name, kind, unreadable }) {
        const Icon = ICONS[kind];
        const opens = !unreadable && kind !== "file" && kind !== "other";
        const text = <bdi title={name}>{name}</bdi>;
        return (
          <span className="file-name">
            <Icon />
            {opens ? (
              <Link className="link" href={address({ backup, names: [...names, name] })}>
                {text}
              </Link>
            ) : (
              text
            )}
          </span>
        );
      },
    },
    { header: "Type", width: 120, cell: ({ kind, file_system }) => file_system ?? humanize(kind) },
    {
      header: "Size",
      width: 100,
      cell: ({ kind, size_bytes }) =>
        kind === "file" || kind === "file_system" ? formatBytes(size_bytes) : undefined,
    },
    {
      header: "Modified",
      width: 190,
      cell: ({ modified_at }) => (modified_at == null ? undefined : formatDateTime(modified_at)),
    },
    {
      header: "Note",
      phoneWidth: "auto",
      cell({ unreadable, link_target, label }) {
        const note = unreadable
          ? `Unreadable: ${unreadable}`
          : link_target
            ? `To ${link_target}`
            : label;
        return note ? <span title={note}>{note}</span> : undefined;
      },
    },
    controlColumn(({ name, kind, unreadable }) =>
      kind === "file" && !unreadable ? (
        <a
          className="button"
          data-variant="ghost"
          data-icon-only=""
          aria-label={`Download ${name}`}
          href={apiUrl("backup_file_download", { backup, path: pathOf([...names, name]) })}
          download
        >
          <DownloadIcon />
        </a>
      ) : (
        <></>
      ),
    ),
  ];
}
