import { KeyRoundIcon, RefreshCwIcon, TimerResetIcon } from "lucide-react";
import { api } from "~/api/client";
import type { Token } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { destructiveAction } from "~/components/ConfirmDialog";
import { FormDialog } from "~/components/FormDialog";
import { ObjectList } from "~/components/ObjectList";
import { Page } from "~/components/Page";
import { RelativeTime } from "~/components/RelativeTime";
import { type Action, CreateButton } from "~/components/actions";
import { createdColumn, menuColumn, nameColumn, textColumn } from "~/components/columns";
import { ROLE_LABELS } from "~/format/labels";
import { showSecret, TokenCreateForm } from "~/forms/token-create";
import { grantAction } from "~/pages/access/grants";
import { SectionTabs } from "~/shell/SectionTabs";
import type { Column } from "~/ui/Table";

export function TokensPage() {
  const tokens = useApi("token_list");
  const all = tokens.data?.items ?? [];
  const me = useApi("user_current").data;
  const columns: Column<Token>[] = [
    nameColumn,
    textColumn("Type", ({ kind }) => (kind === "api" ? "API token" : "Session")),
    textColumn("Owner", (token) => token.created_by),
    textColumn("Parent", ({ parent }) => all.find(({ id }) => id === parent)?.name),
    textColumn("Role", ({ role }) => ROLE_LABELS[role]),
    {
      header: "Expires",
      cell: (token) => <RelativeTime at={token.expires_at} />,
      sortKey: (token) => token.expires_at,
    },
    textColumn("Renewable", ({ renewable }) => (renewable ? "Yes" : "No")),
    createdColumn,
    menuColumn((token: Token) => tokenActions(token, all, token.user === me?.id)),
  ];
  return (
    <Page
      title="Tokens"
      description="API tokens and signed-in sessions."
      actions={
        <CreateButton
          label="Create API token"
          operation="token_create"
          dialog={<TokenCreateForm />}
        />
      }
    >
      <SectionTabs current="Tokens" />
      <ObjectList
        noun="token"
        icon={KeyRoundIcon}
        query={tokens}
        columns={columns}
        empty="API tokens give scripts and monitoring access to the cluster."
      />
    </Page>
  );
}

function descendants({ id }: Token, all: Token[]): Token[] {
  const children = all.filter(({ parent }) => parent === id);
  return children.flatMap((child) => [child, ...descendants(child, all)]);
}

function renewalActions({ id, name, renewable }: Token, isOwn: boolean): Action[] {
  const whyNot = isOwn ? undefined : "Only the token's owner can do this.";
  const label = renewable ? "Forbid renewal" : "Allow renewal";
  async function rotate() {
    const { secret } = await api("token_rotate", { token: id });
    showSecret("API token rotated", secret);
  }
  return [
    {
      label: "Rotate",
      icon: RefreshCwIcon,
      operation: "token_rotate",
      whyNot,
      dialog: (
        <FormDialog
          title={`Rotate ${name}`}
          description="The token gets a new secret, and its lifetime starts again. The old secret stops working at once."
          submit="Rotate"
          onSubmit={rotate}
        />
      ),
    },
    {
      label,
      icon: TimerResetIcon,
      operation: "token_update",
      whyNot: renewable ? undefined : whyNot,
      dialog: (
        <FormDialog
          title={`${label} of ${name}`}
          description="Anyone who holds a renewable token can keep it alive until it is revoked."
          submit={label}
          onSubmit={() => api("token_update", { token: id, body: { renewable: !renewable } })}
        />
      ),
    },
  ];
}

function tokenActions(token: Token, all: Token[], isOwn: boolean) {
  const { id, name, kind } = token;
  const revoked = [token, ...descendants(token, all)];
  return [
    ...(kind === "api"
      ? [grantAction({ subject_kind: "token", subject: id }), ...renewalActions(token, isOwn)]
      : []),
    destructiveAction({
      verb: "Revoke",
      name,
      operation: "token_delete",
      losses: revoked.map((it) => `Access for every client that uses ${it.name}`),
      onSubmit: () => api("token_delete", { token: id }),
    }),
  ];
}
