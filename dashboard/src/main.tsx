import { createRoot } from "react-dom/client";
import "./styles/index.css";
import { QueryClientProvider } from "@tanstack/react-query";
import { StrictMode } from "react";
import { apiQuery, queryClient } from "~/api/queries";
import { App } from "~/shell/App";
import { guardNavigation } from "~/ui/input-guard";
import { applyTheme } from "~/ui/theme";

// Every page needs both, and the components would request one after the other.
void queryClient.prefetchQuery(apiQuery("user_current"));
void queryClient.prefetchQuery(apiQuery("session_access"));
applyTheme();
guardNavigation();

const root = document.getElementById("root");
if (!root) throw new Error("index.html has no root element");
createRoot(root).render(
  <StrictMode>
    <QueryClientProvider client={queryClient}>
      <App />
    </QueryClientProvider>
  </StrictMode>,
);
