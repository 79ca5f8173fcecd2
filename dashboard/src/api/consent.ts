// The requests that the API has refused until the user accepts their risk.

import { createStore } from "~/ui/store";

interface Question {
  /** The API's description of the risk. */
  message: string;
  answer: (accepted: boolean) => void;
}

/** A bulk action can have several at once. `ConsentDialog` shows and answers them. */
export const questions = createStore<Question[]>([]);

export function askConsent(message: string) {
  return new Promise<boolean>((answer) => questions.set([...questions.get(), { message, answer }]));
}

/** Answers the questions that the user has seen. Any later ones stay open. */
export function answerQuestions(seen: Question[], accepted: boolean) {
  questions.set(questions.get().filter((question) => !seen.includes(question)));
  for (const { answer } of seen) answer(accepted);
}
