"""Labels GitHub issues and pull requests with a language model."""

from logmill import Config, Consumer, DeadLetter, Done, Drop, Message, Output, Verdict, http

LABELS = ("bug", "documentation", "dependencies", "feature", "question")
INSTRUCTION = f"Reply with the one label that fits this title best: {', '.join(LABELS)}."

# The field of an event that has its subject.
SUBJECTS = {"issues": "issue", "pull_request": "pull_request"}


class Labeler(Consumer):
    def __init__(self, config: Config) -> None:
        self.url = f"{config['base_url']}/chat/completions"
        self.model = config["model"]
        # The broker fills in the key. The local stub needs none.
        secret = config.get("secret")
        self.headers = {"authorization": http.Secret(secret, prefix="Bearer ")} if secret else {}

    def handle(self, message: Message) -> Verdict:
        field = SUBJECTS.get(message.header_text("event") or "")
        if field is None:
            return Drop("neither an issue nor a pull request")
        subject = message.json()[field]

        # The broker keeps to the rate limit, retries, and runs this handler again with the
        # response. The call is safe, so a retry or a new version may ask again.
        messages = [
            {"role": "system", "content": INSTRUCTION},
            {"role": "user", "content": subject["title"]},
        ]
        request = {"model": self.model, "messages": messages}
        response = http.fetch(
            "label", "POST", self.url, headers=self.headers, json=request, safe=True
        )
        if not response.ok:
            return DeadLetter(f"the API responded with {response.status}: {response.text[:200]}")

        label = response.json()["choices"][0]["message"]["content"].strip(" .\n").lower()
        if label not in LABELS:
            # This fails the attempt, and the next one makes a new call.
            raise ValueError(f"the model replied with {label[:50]!r}")
        labeled = {"url": subject["html_url"], "title": subject["title"], "label": label}
        return Done(Output(json=labeled, key=message.key))
