import logo from "~/logo.svg";
import { ChevronsUpDownIcon, MenuIcon, SearchIcon, XIcon } from "lucide-react";
import { Fragment, useState } from "react";
import { Link, useLocation } from "wouter";
import type { User } from "~/api/generated/schema";
import { POLLED, useAllowed, useApi, useClusterName } from "~/api/queries";
import { runAction } from "~/components/actions";
import { ROLE_LABELS } from "~/format/labels";
import { plural } from "~/format/text";
import { paths } from "~/paths";
import { openDialog } from "~/ui/Dialog";
import { Menu, MenuItem } from "~/ui/Menu";
import { CommandPalette } from "./CommandPalette";
import { ProjectSwitcher } from "./ProjectSwitcher";
import { ACCOUNT_ACTIONS } from "./account-actions";
import { firstPages, useDestinations, useNavigation } from "./navigation";

const PALETTE_KEYS = navigator.userAgent.includes("Mac") ? "⌘K" : "Ctrl K";

export function Sidebar({ user }: { user: User }) {
  const [path] = useLocation();
  const section = path === paths.vmCreate ? paths.vms : `/${path.split("/")[1]}`;
  const navigation = useNavigation();
  const current = useDestinations().find(({ href }) => href === section);
  const enabled = useAllowed()("alert_list");
  const alerts = useApi("alert_list", {}, { ...POLLED, enabled }).data?.items.length ?? 0;
  const [open, setOpen] = useState(false);
  return (
    <aside className="sidebar" data-open={open || undefined}>
      <button
        type="button"
        className="navigation-button"
        aria-label="Menu"
        aria-expanded={open}
        onClick={() => setOpen(!open)}
      >
        {open ? <XIcon /> : <MenuIcon />}
        {alerts > 0 && !open && <i />}
      </button>
      <div className="brand">
        <img src={logo} alt="limiquantix" />
        <span>{useClusterName()}</span>
      </div>
      <ProjectSwitcher section={section} />
      <button
        type="button"
        className="palette-button"
        onClick={() => openDialog(<CommandPalette />)}
      >
        <SearchIcon />
        <span>Search</span>
        <kbd>{PALETTE_KEYS}</kbd>
      </button>
      <nav aria-label="Main">
        {navigation.map(({ title = "", pages }) => (
          <Fragment key={title}>
            {title && <small>{title}</small>}
            {firstPages(pages).map(({ label, entry = label, href, icon: Icon }) => (
              <Link
                key={href}
                href={href}
                onClick={() => setOpen(false)}
                aria-current={entry === (current?.entry ?? current?.label) ? "page" : undefined}
              >
                <Icon />
                {entry}
                {href === paths.overview && alerts > 0 && (
                  <span className="alert-count">{plural(alerts, "alert")}</span>
                )}
              </Link>
            ))}
          </Fragment>
        ))}
      </nav>
      <Menu
        label={`Account of ${user.name}`}
        className="account"
        trigger={
          <>
            <span className="avatar">{[...user.name][0]}</span>
            <span className="grow">
              <strong>{user.name}</strong>
              <small>{user.role !== "none" && ROLE_LABELS[user.role]}</small>
            </span>
            <ChevronsUpDownIcon />
          </>
        }
      >
        {ACCOUNT_ACTIONS.map((action) => (
          <MenuItem key={action.label} {...action} onClick={() => runAction(action)} />
        ))}
      </Menu>
    </aside>
  );
}
