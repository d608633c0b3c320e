const onlyDenied = document.getElementById("only-denied");
const nodes = document.querySelectorAll(".node");
let selected = null;

function update() {
  const isFiltered = selected !== null || onlyDenied.checked;
  const included = new Set([selected]);
  for (const link of document.querySelectorAll("[data-from]")) {
    const ends = [link.dataset.from, link.dataset.to];
    const hasVerdict = !onlyDenied.checked || !link.classList.contains("allowed");
    const isIncluded = hasVerdict && (selected === null || ends.includes(selected));
    link.classList.toggle("excluded", !isIncluded);
    if (isIncluded) {
      ends.forEach((end) => included.add(end));
    }
  }
  for (const node of nodes) {
    node.classList.toggle("excluded", isFiltered && !included.has(node.dataset.node));
    node.classList.toggle("selected", node.dataset.node === selected);
  }
  document.body.classList.toggle("has-selection", isFiltered);
}

function select(event) {
  const node = event.target.closest(".node")?.dataset.node ?? null;
  selected = node === selected ? null : node;
  update();
}

const figure = document.querySelector("figure");
figure.addEventListener("click", select);
figure.addEventListener("keydown", (event) => {
  if (event.key === "Enter") {
    select(event);
  }
});
onlyDenied.addEventListener("change", update);
update();
