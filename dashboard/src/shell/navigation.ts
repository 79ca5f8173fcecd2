import {
  ArchiveIcon,
  BellIcon,
  CalendarClockIcon,
  ChartPieIcon,
  ClipboardCheckIcon,
  DatabaseIcon,
  Disc3Icon,
  FolderIcon,
  HardDriveIcon,
  HistoryIcon,
  ImportIcon,
  KeyRoundIcon,
  LayoutGridIcon,
  LayoutTemplateIcon,
  LifeBuoyIcon,
  ListChecksIcon,
  LockKeyholeIcon,
  type LucideIcon,
  MonitorIcon,
  NetworkIcon,
  RouterIcon,
  ScaleIcon,
  ScrollTextIcon,
  ServerIcon,
  SettingsIcon,
  ShieldIcon,
  Trash2Icon,
  UsersIcon,
} from "lucide-react";
import type { Operation } from "~/api/operations";
import { useAllowed } from "~/api/queries";
import { paths } from "~/paths";

export interface Destination {
  label: string;
  href: string;
  icon: LucideIcon;
  /** The key that opens the page when pressed after G. */
  key?: string;
  /** The page is offered only to users who are allowed this operation. */
  needs?: Operation;
  /** The sidebar entry that the page shares with others, each as a tab. */
  entry?: string;
}

const ACTIVITY: Destination[] = [
  { label: "Tasks", href: paths.tasks, icon: ListChecksIcon, key: "t", needs: "task_list" },
  { label: "Timeline", href: paths.timeline, icon: HistoryIcon, key: "e", needs: "timeline_list" },
  { label: "Alerts", href: paths.alerts, icon: BellIcon, needs: "alert_list" },
  { label: "Audit log", href: paths.audit, icon: ScrollTextIcon, key: "a", needs: "audit_list" },
  {
    label: "Scheduled actions",
    href: paths.schedules,
    icon: CalendarClockIcon,
    needs: "schedule_list",
  },
];

const ACCESS: Destination[] = [
  { label: "Grants", href: paths.access, icon: LockKeyholeIcon, needs: "vm_list" },
  { label: "Roles", href: paths.accessTab("roles"), icon: LockKeyholeIcon, needs: "vm_list" },
  { label: "Groups", href: paths.accessTab("groups"), icon: UsersIcon, needs: "group_list" },
  { label: "Users", href: paths.users, icon: UsersIcon, key: "u", needs: "user_list" },
  { label: "Tokens", href: paths.tokens, icon: KeyRoundIcon },
];

const NAVIGATION: { title?: string; pages: Destination[] }[] = [
  {
    pages: [
      { label: "Overview", href: paths.overview, icon: LayoutGridIcon, key: "o" },
      ...ACTIVITY.map((page) => ({ ...page, entry: "Activity" })),
    ],
  },
  {
    title: "Compute",
    pages: [
      { label: "Virtual machines", href: paths.vms, icon: MonitorIcon, key: "v", needs: "vm_list" },
      {
        label: "Templates",
        href: paths.templates,
        icon: LayoutTemplateIcon,
        needs: "template_list",
      },
      { label: "Imports", href: paths.imports, icon: ImportIcon, needs: "import_plan_list" },
      { label: "Hosts", href: paths.hosts, icon: ServerIcon, key: "h", needs: "host_list" },
      {
        label: "Resource pools",
        href: paths.resourcePools,
        icon: ChartPieIcon,
        needs: "resource_pool_list",
      },
      {
        label: "Balancing",
        href: paths.balancing,
        icon: ScaleIcon,
        key: "b",
        needs: "balancing_get",
      },
    ],
  },
  {
    title: "Storage",
    pages: [
      {
        label: "Storage pools",
        href: paths.pools,
        icon: DatabaseIcon,
        key: "p",
        needs: "pool_list",
      },
      {
        label: "Volumes",
        href: paths.volumes,
        icon: HardDriveIcon,
        key: "d",
        needs: "volume_list",
      },
      { label: "Images", href: paths.images, icon: Disc3Icon, key: "i", needs: "image_list" },
      { label: "Backups", href: paths.backups, icon: ArchiveIcon, needs: "vm_backup_list" },
      { label: "Site recovery", href: paths.siteRecovery, icon: LifeBuoyIcon, needs: "site_list" },
      { label: "Trash", href: paths.trash, icon: Trash2Icon, needs: "trash_list" },
    ],
  },
  {
    title: "Networking",
    pages: [
      {
        label: "Networks",
        href: paths.networks,
        icon: NetworkIcon,
        key: "n",
        needs: "network_list",
      },
      {
        label: "Security groups",
        href: paths.securityGroups,
        icon: ShieldIcon,
        needs: "security_group_list",
      },
      { label: "Routers", href: paths.routers, icon: RouterIcon, key: "r", needs: "router_list" },
    ],
  },
  {
    title: "Administration",
    pages: [
      { label: "Projects", href: paths.projects, icon: FolderIcon, needs: "vm_list" },
      ...ACCESS.map((page) => ({ ...page, entry: "Access" })),
      {
        label: "Verification",
        href: paths.verification,
        icon: ClipboardCheckIcon,
        needs: "verification_get",
      },
      {
        label: "Settings",
        href: paths.settings,
        icon: SettingsIcon,
        key: "s",
        needs: "placement_get",
      },
    ],
  },
];

/** The groups and pages that the user can open. */
export function useNavigation() {
  const allowed = useAllowed();
  return NAVIGATION.map(({ title, pages }) => ({
    title,
    pages: pages.filter(({ needs }) => allowed(needs)),
  })).filter(({ pages }) => pages.length > 0);
}

export const useDestinations = () => useNavigation().flatMap(({ pages }) => pages);

/** Keeps the first page of each sidebar entry. */
export const firstPages = (pages: Destination[]) =>
  pages.filter(({ entry }, index) => !entry || entry !== pages[index - 1]?.entry);
